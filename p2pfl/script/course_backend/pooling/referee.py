"""The adder's decisions about the loop: its start, the round of a script that restarts, and an early end."""

from collections import Counter
from collections.abc import Callable, Collection

from p2pfl.bounds import ENDLESS
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS, Grace
from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.script.course_backend.pooling.attendance import StarAttendance
from p2pfl.script.course_backend.pooling.call_sum import own_handler
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import (
    LastingAbsence,
    LoopExit,
    LoopVerdict,
    ScriptPlace,
    ScriptStage,
    Verdict,
)
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.progress import ProgressTable, SiteReport
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["LoopReferee"]

_INTERRUPT_SECONDS = 5.0  # A script that leaves during its training was probably interrupted, and its user waits.
_RETURN_SECONDS = 600.0
"""The time for which a finished server waits for sites that it has lost, or that their users start by hand."""


class LoopReferee:
    """Decides from the scripts' reports alone, so that a restarted adder decides the same."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        progress: ProgressTable,
        means: ContributorLog,
        attendance: StarAttendance,
        missed: EndWatch,
    ) -> None:
        self.absence: LastingAbsence | None = None
        """Set while the scripts are told that they wait in vain."""
        self.lacks_weights = False
        """See `ScriptHooks.lacks_weights`."""
        facts = meeting.home.facts
        has_rounds_left = facts.has_open_count and means.rounds < (facts.rounds or 0)
        self.may_drop_count = has_rounds_left and facts.seat == 0 and meeting.course.is_star
        """Whether this restarted server has yet to learn if the scripts still have their count. Its course waits."""
        self._meeting = meeting
        self._progress = progress
        self._means = means
        self._attendance = attendance
        self._missed = missed
        self._keeps_failing = False  # This is about the server's present round.
        self._node = meeting.node
        self._course = meeting.course
        self._judged: dict[int, tuple[SiteReport, Verdict]] = {}  # This has each seat's last verdict, with its report.
        self._shortage = Grace()

    def decide(self) -> None:
        """Give the verdicts that are due. Call it after each `ProgressTable.look`."""
        self._begin_if_ready()
        self._judge_count()
        for seat, heard in self._progress.present.items():
            if heard.told.joins and self._is_round_over(heard.told.place):
                self._tell(seat, "go on")
            # An exit needs no verdict if the run ends there anyway.
            leaving = heard.told.exit
            if leaving is not None and not leaving.is_settled and not self._meeting.is_cut(leaving.rounds):
                self._judge_exit(seat, leaving)
        # This comes last, since an exit may have ended the run just now, and then too few sites are no shortage.
        cause = self._cause_of_shortage()
        self._end_hopeless_loops(cause)
        self._defer_mean(cause)

    def _begin_if_ready(self) -> None:
        """Fix the number of rounds once enough scripts have reached their loops. A script with another one fails."""
        if self._meeting.home.facts.rounds is not None:
            return
        present = self._progress.present
        ready = {seat: each.told.rounds for seat, each in present.items() if each.told.rounds is not None}
        may_begin = self._attendance.may_begin(ready)
        is_held_up = bool(ready) and not may_begin
        self._attendance.announce(self._attendance.plan(present) if is_held_up else None, "round 1", source="start")
        if may_begin:
            [(usual, _)] = Counter(ready.values()).most_common(1)
            self._meeting.begin(usual)

    def _judge_count(self) -> None:
        """Make a run endless if all scripts have returned without their count, and otherwise refuse those that have."""
        meeting = self._meeting
        facts = meeting.home.facts
        if facts.rounds in (None, ENDLESS) or not self._course.is_star:
            return
        present = self._progress.present
        endless = {seat for seat, each in present.items() if each.told.rounds == ENDLESS}
        if self.may_drop_count:
            has_count = any(each.told.rounds not in (None, ENDLESS) for each in present.values())
            if facts.has_open_count and not has_count:
                if endless and endless >= set(meeting.roster.expected) - self._progress.dismissed():
                    meeting.drop_count()
                    self.may_drop_count = False
                return
            self.may_drop_count = False
            self._node.notify_change()  # This ends the wait in `ScriptSeat.planned`.
        for seat in endless:
            self._tell(seat, "keep count")

    def _tell(self, seat: int, verdict: Verdict) -> None:
        """Send one verdict for each report. A site reports again over each new link, which makes up for a lost one."""
        heard = self._progress.present[seat]
        report, told = self._judged.get(seat, (None, None))
        if report is heard and (told != "quiet" or verdict == "quiet"):  # A quiet spell may turn into a shortage.
            return
        self._judged[seat] = heard, verdict
        message = LoopVerdict(heard.told.place, verdict)
        if heard.peer is self._progress.own:
            own_handler(self._node, message)(message, heard.peer)
        else:
            self._node.spawn(self._node.tell_all([heard.peer], message))

    def awaited_for_loop(self) -> str:
        """The words for the wait in `ScriptSeat.planned`. Only the hub gets the reports, and so can count sites."""
        if self._meeting.seat:
            return "all sites to reach group.rounds"
        present = self._progress.present
        ready = sum(each.told.rounds is not None for each in present.values())
        needed = self._course.min_sites
        words = f"{needed} sites to reach group.rounds; {len(present)} are linked, and {ready} have reached it"
        missing = [seat for seat in self._course.sites if seat not in present]
        if missing and present and self._course.has_server:
            fewer = "" if self._course.wording == "arguments" else "; course.min_clients lets a run begin with fewer"
            return f"{words} (start {self._progress.names(missing)}{fewer})"
        return words

    # -- a script that restarts --------------------------------------------------------------------------------------

    def recall_joiners(self, place: ScriptPlace) -> bool:
        """Let restarted scripts run the round of a call again, only to reach it. Returns whether there are any."""
        present = self._progress.present
        joiners = [seat for seat, each in present.items() if each.told.joins and each.told.place.half == place.half]
        for seat in joiners:
            self._tell(seat, "repeat lost" if place.is_after_loss else "repeat")
        return bool(joiners)

    def _is_round_over(self, place: ScriptPlace) -> bool:
        """Whether no site will make a further call after the mean of a round."""
        if self._meeting.home.facts.has_left:  # The whole run is over.
            return True
        staying = [each.told for each in self._progress.present.values() if not each.told.exit]
        if any(told.place.half == place.half and told.place.is_after_loss for told in staying):
            place = place.after_loss
        # One script that has passed all calls shows that each has a result. One that has left may have skipped some.
        if any(told.place >= place.beyond and not told.returns_to_loss for told in staying):
            return True
        # A process that has not run that round comes to none of its calls by itself.
        reports = self._progress.present.items()
        restarted = [seat for seat, each in reports if not _has_run(each.told.first_round, place.round)]
        is_awaited = bool(self._progress.awaited(place.beyond, self._course.sites, ready=restarted))
        # A site without which there is no next round may still come to a call, however late, and would need these.
        leaving = [seat for seat, each in reports if each.told.exit]
        return not is_awaited and not self._attendance.must_wait({*restarted, *leaving})

    # -- an early end ------------------------------------------------------------------------------------------------

    def _judge_exit(self, seat: int, leaving: LoopExit) -> None:
        """End the run if all sites of that round have left the loop. Tell a site that has left alone.

        A site that has died in that round may have missed the reason to stop. It follows the others, if they are most.
        """
        progress = self._progress
        company = [each for each in self._meeting.roster.expected if each in leaving.company]
        reports = {each: progress.present[each].told for each in company if each in progress.present}
        exits = {each: told.exit for each, told in reports.items() if told.exit is not None}
        stayers = {each: told for each, told in reports.items() if each not in exits}
        # A process that began later has not seen the numbers of that round, so its staying says nothing.
        witnesses = [each for each, told in stayers.items() if _has_run(told.first_round, leaving.place.round)]
        # A witness that has passed the place of the exit settles it, however many others have left.
        if any(reports[each].place >= leaving.place.half.beyond for each in witnesses):
            self._tell(seat, "alone")
            return
        # A minority gets some time for the others to follow. After that, the last to leave can still end the run.
        if 2 * len(exits) <= len(company):
            if progress.is_over(progress.present[seat].time + _seconds_to_follow(leaving)):
                self._tell(seat, "alone")
            return
        # Most have left, but perhaps by an error, and errors must not end a run that can be resumed.
        if not all(each.is_meant for each in exits.values()):
            return
        undecided = [each for each in company if each in witnesses or each not in reports]
        awaited = progress.awaited(ScriptPlace(ScriptStage.AFTER), [*exits, *undecided], ready=exits)
        if not awaited:
            self._meeting.end_after(max(each.rounds for each in exits.values()))

    # -- too few updates ---------------------------------------------------------------------------------------------

    def _end_hopeless_loops(self, cause: Shortage | LastingAbsence | None) -> None:
        """End the scripts' loops if too few sites have been able to give an update for a minute, as among peers."""
        self.absence = None
        # This starts or clears the period. Its end is checked by `progress`, which then also wakes the adder for it.
        self._shortage.is_over(cause is not None, self._meeting.patience)
        if cause is None or not self._progress.is_over(self._shortage.end):
            return
        if isinstance(cause, LastingAbsence):
            self.absence = cause
        for seat, heard in self._progress.present.items():
            # Only that wait reads a shortage. Any other script gets it there later.
            if heard.told.awaits_model or self.absence is not None:
                self._tell(seat, cause)

    def _cause_of_shortage(self) -> Shortage | LastingAbsence | None:
        """The reason why the server can make no further mean, or None. A dead site counts as able: it may return."""
        # Gossip goes on with any number of sites, and a run that has all its means needs no more.
        if not self._course.has_server:
            return None
        if self._meeting.is_over or self._meeting.is_cut(self._means.rounds):
            return self._attendance.lasting_absence(())  # A call after the loop may still need a site.
        reports = {seat: each.told for seat, each in self._progress.present.items()}
        if not reports:  # Only the adder has any. At each site, counting all seats after each change would be in vain.
            return None
        if self._meeting.home.facts.has_no_count:  # It waits for any site that can return.
            return self._attendance.lasting_absence(())
        left = {seat for seat, told in reports.items() if told.exit is not None and told.exit.is_settled}
        quiet = self._quiet_sites()
        absence = self._attendance.lasting_absence(left | (quiet & reports.keys()))
        if absence is not None:
            return absence
        if quiet - reports.keys() and self._attendance.must_wait(reports.keys() - left - quiet):
            return "weights"
        if not (left or quiet):  # The course's own checks ensure enough sites, and this runs after each change.
            return None
        staying = set(self._course.sites) - left
        able = Counter(self._means.server_of(seat) for seat in staying - quiet)
        fewest = FEWEST_MASKED if self._course.is_masked else 1
        # Each edge server makes a sum of its own, so one of them must have enough sites for that.
        if max(able.values(), default=0) < fewest:
            return "weights" if quiet else "left"
        # The server counts links for `min_clients`, so a quiet site does not hold it up.
        return "left" if len(staying) < self._course.shape.settings.min_clients else None

    def _quiet_sites(self) -> set[int]:
        """The seats that have the weight 0 in the present round.

        One that is lost within a deferred round stays quiet, since its script may have given up waiting for a weight.
        """
        progress = self._progress
        waiting = {seat for seat, each in progress.present.items() if each.told.abstains and each.told.awaits_model}
        deferred = {seat: each.told.deferred_round for seat, each in progress.last.items()}
        return waiting | {seat for seat, round in deferred.items() if round is not None and round >= self._means.rounds}

    def note_attempt(self, *, keeps_failing: bool) -> None:
        """See `ScriptHooks.note_attempt`."""
        if keeps_failing != self._keeps_failing:
            self._keeps_failing = keeps_failing
            self._node.notify_change()  # The adder then calls `decide`.

    def _defer_mean(self, cause: Shortage | LastingAbsence | None) -> None:
        """Tell the scripts and the course if the mean needs a site that is quiet; see site/deferrals.py."""
        present = self._progress.present
        is_open = self._course.has_server and not (self._meeting.is_over or self._meeting.is_cut(self._means.rounds))
        quiet = self._quiet_sites() & present.keys() if is_open else set()
        has_no_count = self._meeting.home.facts.has_no_count
        lacks_weights = bool(quiet) and (self._are_too_few_without(quiet) if has_no_count else cause is not None)
        if lacks_weights != self.lacks_weights:
            self.lacks_weights = lacks_weights
            self._node.notify_change()  # This ends the server's wait in `RoundAttempts._await_sites`.
        # No report shows a site that hangs or refuses. But a quiet one may replace it, once it has a weight.
        if lacks_weights or (quiet and has_no_count and self._keeps_failing):
            for seat, heard in present.items():
                if heard.told.awaits_model:
                    self._tell(seat, "quiet")

    def _are_too_few_without(self, quiet: set[int]) -> bool:
        """In a loop without a count, a dead site is not able: it may never return, and nothing would end the wait."""
        able = {seat: each for seat, each in self._progress.present.items() if seat not in quiet and not each.told.exit}
        fewest = min((each.told.fewest for each in able.values()), default=1)
        return len(self._attendance.plan(able).members) < fewest

    async def await_cohort(self, round: int) -> None:
        """Wait until the sites of a sampled round have ended it. They may end the run, and no later mean may exist."""
        place = ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True).beyond
        cohort = self._means.record_for(self._course.sites[0], round).seats

        def awaited() -> list[int]:
            reports = {seat: each.told for seat, each in self._progress.present.items() if seat in cohort}
            leaving = [seat for seat, told in reports.items() if told.exit and not told.exit.is_settled]
            if leaving:  # `_judge_exit` settles these exits, or ends the run and so cancels this wait.
                return leaving
            # A site that has restarted has lost its turn, so it will not come to the end of that round.
            restarted = [seat for seat, told in reports.items() if not _has_run(told.first_round, round)]
            ready = [seat for seat, told in reports.items() if told.place >= place]
            return self._progress.awaited(place, cohort, [*ready, *restarted])

        await self._wait_for(awaited, f"to end round {round + 1}")

    # -- after the loop ----------------------------------------------------------------------------------------------

    @property
    def unfinished(self) -> list[int]:
        """The seats of the sites that this process has not seen end with the final model."""
        present = self._progress.present
        seats = self._meeting.roster.expected
        return [seat for seat in seats if seat not in present or not present[seat].told.has_final_model]

    @property
    def have_all_left(self) -> bool:
        """Whether all scripts have said goodbye."""
        self._progress.look()  # The caller may be woken by a report before the adder's task has looked at it.
        present = self._progress.present
        return all(each.has_left for each in present.values()) and present.keys() >= set(self._meeting.roster.expected)

    async def await_return(self, seats: tuple[int, ...], at_least: int) -> bool:
        """Wait for so many of these sites, but at most ten minutes. Returns whether they have come."""

        def is_lacking() -> bool:
            self._progress.look()
            return len(self._progress.present.keys() & seats) < at_least

        with self._node.waiting(f"{self._progress.names(seats)}, which may lack the final model, for ten minutes"):
            # `ProgressTable.note` ends this wait with the report that a site sends over its new link.
            await wait_while(self._node, is_lacking, _RETURN_SECONDS)
        return not is_lacking()

    async def outlast(self, seats: Collection[int], last_place: ScriptPlace | None = None) -> None:
        """Wait until neither these sites nor any linked ones need this node to add.

        `last_place`: in gossip, that of this node's own script. A site that has come as far has the final model and all
        results, and the next seat would add a further call. It may well stay in its group, as a web service does.
        """

        def is_served(heard: SiteReport) -> bool:
            told = heard.told
            has_come_as_far = last_place is not None and told.place >= last_place and told.call is None
            return heard.has_left or (has_come_as_far and told.exit is None)  # After `break`, its course still runs.

        def awaited() -> list[int]:
            present = self._progress.present
            if not present:  # This node is not the adder, or it has no link to any site.
                return []
            served = [seat for seat, each in present.items() if is_served(each)]
            return self._progress.awaited(ScriptPlace(ScriptStage.LEFT), {*seats, *self._progress.linked()}, served)

        await self._wait_for(awaited, "to reach the end of the script")

    async def _wait_for(self, awaited: Callable[[], list[int]], what: str) -> None:
        """Wait until `awaited` names no seat, and show the user which ones it names meanwhile."""
        with self._node.waiting(what) as reword:
            while True:
                looked = self._node.changes
                self._progress.look()
                seats = awaited()
                if not seats:
                    return
                reword(f"{self._progress.names(seats)} {what}{self._missed.advice()}")
                # `ProgressTable.note` ends this wait with each report. A lost link and a site's deadline do too.
                await change_by(self._node, looked, self._progress.next_look)


def _seconds_to_follow(leaving: LoopExit) -> float:
    """The time for which a script that has left its loop waits for most others to do the same."""
    is_in_training = not (leaving.place.is_after_mean or leaving.place.calls)
    return _INTERRUPT_SECONDS if is_in_training else GRACE_SECONDS


def _has_run(first_round: int | None, round: int) -> bool:
    """Whether a script's present process was already in its loop in this round."""
    return first_round is not None and first_round <= max(round, 0)  # -1 follows a lost first mean.
