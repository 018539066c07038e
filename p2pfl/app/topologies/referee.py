"""The adder's decisions about the loop: its start, the round of a script that restarts, and an early end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import cached_property

from p2pfl.app.topologies.means import MeanBook
from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.app.topologies.messages import LoopExit, LoopVerdict, ScriptPlace, ScriptStage, Verdict
from p2pfl.app.topologies.whereabouts import HeardPlace, Whereabouts
from p2pfl.group.calls.departures import GRACE_SECONDS, Grace
from p2pfl.group.calls.step_messages import Shortage
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["LoopReferee"]

_INTERRUPT_SECONDS = 5.0  # a script that leaves during its training was probably interrupted, and its user waits
_RETURN_SECONDS = 600.0
"""The time for which a finished server waits for sites that it has lost, or that their users start by hand."""


class LoopReferee:
    """Decides from the scripts' reports alone, so that a restarted adder decides the same."""

    def __init__(self, meeting: ScriptMeeting, places: Whereabouts, means: MeanBook) -> None:
        self.tell_own: Callable[[LoopVerdict], None] = lambda verdict: None
        """Takes the verdicts for this node's own script."""
        self._meeting = meeting
        self._places = places
        self._means = means
        self._node = meeting.node
        self._course = meeting.course
        self._judged: dict[int, HeardPlace] = {}  # by seat: the last report that has got a verdict
        self._shortage = Grace()

    @property
    def founders(self) -> int:
        """The number of sites without which a run does not begin."""
        return self._course.shape.settings.min_clients or len(self._course.sites)

    @cached_property
    def _servers(self) -> dict[int, int]:
        """The seat that makes the means of each site."""
        return {seat: self._means.server_of(seat) for seat in self._course.sites}

    def decide(self) -> None:
        """Give the verdicts that are due. Call it after each `Whereabouts.look`."""
        present = self._places.present
        counts = Counter(each.told.rounds for each in present.values() if each.told.rounds is not None)
        if self._meeting.home.facts.rounds is None and counts.total() >= self.founders:
            self._meeting.begin(counts.most_common(1)[0][0])
        for seat, heard in present.items():
            leaving = heard.told.exit
            if heard.told.joins and self._is_round_over(heard.told.place):
                self._tell(seat, "go on")
            if leaving is not None and not leaving.is_settled and not self._meeting.is_cut(leaving.rounds):
                self._judge_exit(seat, leaving)
        self._end_hopeless_loops()

    def _tell(self, seat: int, verdict: Verdict) -> None:
        """A site reports again over each new link, and then gets its verdict again."""
        heard = self._places.present[seat]
        if self._judged.get(seat) is heard:
            return
        self._judged[seat] = heard
        message = LoopVerdict(heard.told.place, verdict)
        if heard.peer is self._places.own:
            self.tell_own(message)
        else:
            self._node.spawn(self._node.tell_all([heard.peer], message))

    def awaited_for_loop(self) -> str:
        if self._meeting.seat:
            return "all sites to reach group.rounds"
        present = self._places.present
        ready = sum(each.told.rounds is not None for each in present.values())
        return f"{self.founders} sites to reach group.rounds; {len(present)} are linked, and {ready} have reached it"

    # -- a script that restarts --------------------------------------------------------------------------------------

    def recall_joiners(self, place: ScriptPlace) -> bool:
        """Let restarted scripts run the round of a call again, only to reach it. Returns whether there are any."""
        present = self._places.present
        joiners = [seat for seat, each in present.items() if each.told.joins and each.told.place.half == place.half]
        for seat in joiners:
            self._tell(seat, "repeat")
        return bool(joiners)

    def _is_round_over(self, place: ScriptPlace) -> bool:
        """Whether no site will make a further call after the mean of a round."""
        if self._meeting.home.facts.has_left:
            return True
        if any(each.told.place >= place.beyond and not each.told.exit for each in self._places.present.values()):
            return True
        return not self._places.awaited(place.beyond, self._course.sites, ready=())

    # -- an early end ------------------------------------------------------------------------------------------------

    def _judge_exit(self, seat: int, leaving: LoopExit) -> None:
        """End the run if all sites of that round have left the loop. Tell a site that has left alone.

        A site that has died in that round may have missed the reason to stop. It follows the others, if they are most.
        """
        places = self._places
        company = [each for each in self._course.sites if each in leaving.company]
        reports = {each: places.present[each].told for each in company if each in places.present}
        exits = {each: told.exit for each, told in reports.items() if told.exit is not None}
        stayers = {each: told for each, told in reports.items() if each not in exits}
        witnesses = [each for each, told in stayers.items() if _has_run(told.first_round, leaving.place.round)]
        if any(reports[each].place >= leaving.place.half.beyond for each in witnesses):
            self._tell(seat, "alone")
        elif 2 * len(exits) <= len(company):
            is_in_training = not (leaving.place.is_after_mean or leaving.place.calls)
            seconds = _INTERRUPT_SECONDS if is_in_training else GRACE_SECONDS
            if places.is_over(places.present[seat].time + seconds):  # the last to leave can still end the run
                self._tell(seat, "alone")
        elif all(each.is_meant for each in exits.values()):
            undecided = [each for each in company if each in witnesses or each not in reports]
            if not places.awaited(ScriptPlace(ScriptStage.AFTER), [*exits, *undecided], ready=exits):
                self._meeting.end_after(max(each.rounds for each in exits.values()))

    def _end_hopeless_loops(self) -> None:
        """As among peers, the loops end if too few sites can give an update for a minute."""
        cause = self._cause_of_shortage()
        self._shortage.is_over(cause is not None, self._meeting.patience)
        if cause is not None and self._places.is_over(self._shortage.end):
            for seat, heard in self._places.present.items():
                if heard.told.awaits_model:
                    self._tell(seat, cause)

    def _cause_of_shortage(self) -> Shortage | None:
        """A dead site is no cause, since it may return. Gossip goes on with any number of sites."""
        if not self._course.has_server or self._meeting.is_over or self._meeting.is_cut(self._means.rounds):
            return None
        reports = {seat: each.told for seat, each in self._places.present.items()}
        if not reports:  # as at each site, where counting all seats after each change would be in vain
            return None
        left = {seat for seat, told in reports.items() if told.exit is not None and told.exit.is_settled}
        idle = {seat for seat, told in reports.items() if told.abstains and told.awaits_model}
        able = Counter(self._servers[seat] for seat in self._servers.keys() - left - idle)
        fewest = FEWEST_MASKED if self._course.is_masked else 1
        demanded = max([self._course.shape.settings.min_clients, *(told.all_sites for told in reports.values())])
        if max(able.values(), default=0) >= fewest and able.total() >= demanded:
            return None
        return "weights" if idle else "left"

    async def await_cohort(self, round: int) -> None:
        """Wait until the sites of a sampled round have ended it. They may end the run, and no later mean may exist."""
        place = ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True).beyond
        cohort = self._means.record_for(self._course.sites[0], round).seats

        def awaited() -> list[int]:
            reports = {seat: each.told for seat, each in self._places.present.items() if seat in cohort}
            leaving = [seat for seat, told in reports.items() if told.exit and not told.exit.is_settled]
            restarted = [seat for seat, told in reports.items() if not _has_run(told.first_round, round)]
            ready = [seat for seat, told in reports.items() if told.place >= place]
            return leaving or self._places.awaited(place, cohort, [*ready, *restarted])

        await self._wait_for(awaited, f"to end round {round + 1}")

    # -- after the loop ----------------------------------------------------------------------------------------------

    @property
    def unfinished(self) -> list[int]:
        """The seats of the sites that this process has not seen end with the final model."""
        present = self._places.present
        return [seat for seat in self._course.sites if seat not in present or not present[seat].told.has_final_model]

    @property
    def have_all_left(self) -> bool:
        self._places.look()
        return sum(each.has_left for each in self._places.present.values()) == len(self._course.sites)

    async def await_return(self, seats: tuple[int, ...], at_least: int) -> bool:
        """Wait for so many of these sites, but at most ten minutes. Returns whether they have come."""

        def is_lacking() -> bool:
            self._places.look()
            return len(self._places.present.keys() & seats) < at_least

        with self._node.waiting(f"{self._places.names(seats)}, which may lack the final model, for ten minutes"):
            await wait_while(self._node, is_lacking, _RETURN_SECONDS)
        return not is_lacking()

    async def outlast(self, seats: Collection[int]) -> None:
        """Wait until neither these sites nor any linked ones need this node to add."""

        def awaited() -> list[int]:
            present = self._places.present
            left = [seat for seat, each in present.items() if each.has_left]
            return self._places.awaited(ScriptPlace(ScriptStage.LEFT), {*seats, *present}, left) if present else []

        await self._wait_for(awaited, "to reach the end of the script")

    async def _wait_for(self, awaited: Callable[[], list[int]], what: str) -> None:
        """Each report of a script wakes this wait."""
        with self._node.waiting(what) as reword:
            while True:
                looked = self._node.changes
                self._places.look()
                if not (seats := awaited()):
                    return
                reword(f"{self._places.names(seats)} {what}")
                await change_by(self._node, looked, self._places.next_look)


def _has_run(first_round: int | None, round: int) -> bool:
    """Whether a script's present process was already in its loop in this round."""
    return first_round is not None and first_round <= round
