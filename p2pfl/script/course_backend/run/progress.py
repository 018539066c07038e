"""Knows where the scripts are, and for which of them a call waits. The group's wait_rule.py decides for how long.

The node that pools the calls is the *adder*: the hub, or in gossip the lowest seat that a site can reach.
"""

import asyncio
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from p2pfl.node.connection import Connection
from p2pfl.node.naming import seat_called
from p2pfl.node.peer import Peer
from p2pfl.node.waits.pace import LOOK_SECONDS, Pace
from p2pfl.node.waits.polling import is_resting
from p2pfl.node.waits.relinking import relink_due
from p2pfl.peer_protocol.calls.wait_rule import Activity, MemberActivity, deadlines
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import PlaceTold, ScriptPlace, ScriptStage
from p2pfl.text import some

__all__ = ["ProgressTable", "SiteReport"]

_DIAL_SECONDS = 5.0  # for a link to a lower seat, before the next one adds
_SAMPLE_SECONDS = 0.5  # for a site outside of this round, which may just have been asked


class SiteReport(NamedTuple):
    """A script's last report. This node's own comes from a peer without a link."""

    told: PlaceTold
    peer: Peer
    link: Connection | None
    time: float

    @property
    def has_left(self) -> bool:
        return self.told.place.stage is ScriptStage.LEFT

    @property
    def holds(self) -> bool:
        """Whether the report is still true. Once the site has another link, it may be that of a dead process.

        A goodbye belongs to the run, since the site's next run has new links. It holds until the site reports again.
        """
        if self.has_left:
            return True
        return self.link is self.peer.active and self.told.adder == self.peer.node.id


class ProgressTable:
    """The role that takes the scripts' reports. Times are on the event loop's clock."""

    def __init__(self, meeting: ScriptMeeting, means: ContributorLog) -> None:
        self.own = Peer(meeting.node, meeting.node.id)
        self.present: dict[int, SiteReport] = {}
        """The reports that held at the last `look`, by seat; none unless this node is the adder."""
        self.last: dict[int, SiteReport] = {}
        """The same, but it outlasts a site's link."""
        self.next_look = math.inf
        """The time at which an answer of `is_over` or `awaited` since the last `look` can change by itself."""
        self._meeting = meeting
        self._means = means
        self._node = meeting.node
        self._course = meeting.course
        self._clock = asyncio.get_running_loop().time
        self._rejoin_seconds = meeting.course.shape.settings.rejoin_seconds
        self._pace = Pace(self._rejoin_seconds, is_patient=True)
        self._heard: dict[str, SiteReport] = {}  # by id
        self._missing_since: dict[int, float] = {}  # by seat, like the next two
        self._dialled_since: dict[int, float] = {}
        self._given_up: dict[int, SiteReport] = {}  # not awaited again until they move

    def adder(self) -> str | None:
        """The id of the node that adds for this one; None while there is no link to it."""
        node = self._node
        facts = self._meeting.home.facts
        for seat in range(facts.seat):
            peer = node.at(seat) if seat else node.peer(facts.hub)
            if peer is not None and self._can_add(peer):
                self._dialled_since.pop(seat, None)
                return peer.id
            if self._course.has_server or facts.rounds is None:  # until the loop begins, only the hub knows the seats
                return None
            node.want([seat])
            if seat not in self._dialled_since:
                self._dialled_since[seat] = self._clock()
                asyncio.get_running_loop().call_later(_DIAL_SECONDS + LOOK_SECONDS, node.notify_change)
            if self._clock() < self._dialled_since[seat] + _DIAL_SECONDS:
                return None
        return node.id

    def _can_add(self, peer: Peer) -> bool:
        """A server is the adder also while it is in another run. A site of gossip that has gone on is none."""
        return peer.connected if self._course.has_server else self._meeting.is_here(peer)

    @property
    def has_anyone_finished(self) -> bool:
        """Whether another script has said goodbye to this process, with its final model."""
        return any(told.has_final_model for told in self._goodbyes())

    @property
    def has_anyone_left_early(self) -> bool:
        """Whether one has said goodbye before the end of the run."""
        return not all(told.has_final_model for told in self._goodbyes())

    def _goodbyes(self) -> list[PlaceTold]:
        return [each.told for each in self._heard.values() if each.has_left and each.peer is not self.own]

    @PlaceTold.handler
    def note(self, told: PlaceTold, peer: Peer) -> None:
        if told.run != self._meeting.home.facts.run:
            return
        before = self._heard.get(peer.id)
        if before is not None and before.told.pace.timings != told.pace.timings:
            self._pace.answered(peer, told.pace.timings, told.worked_seconds)
            self._pace.judge(peer, told.pace.timings, "in time", told.worked_seconds)
        self._heard[peer.id] = SiteReport(told, peer, peer.active, self._clock())
        self._node.notify_change()

    def look(self) -> None:
        """Notice who has come and gone. Call it after each change at the node."""
        was_alone = all(each.peer is self.own for each in self.present.values())
        self.present = {}
        self.next_look = math.inf
        if self.adder() == self._node.id:
            found = {self._meeting.seat_of(each.peer): each for each in self._heard.values() if each.holds}
            self.present = {seat: found[seat] for seat in self._course.sites if seat in found}
        self.last |= self.present
        if was_alone:  # the outage was probably here, so the sites' time to return begins only now
            self._missing_since = {}
        now = self._clock()
        missing = (seat for seat in self._course.sites if seat not in self.present)
        self._missing_since = {seat: self._missing_since.get(seat, now) for seat in missing}
        if self.present and not self._course.has_server:  # their pauses between two attempts may be long by now
            self._node.want(self._missing_since)

    def is_over(self, deadline: float) -> bool:
        """Whether a deadline has passed. If not, `next_look` heeds it."""
        if deadline <= self._clock():
            return True
        self.next_look = min(self.next_look, deadline)
        return False

    def linked(self) -> set[int]:
        """The seats that are present, and those whose link has just broken and may be back at once."""
        broken = (seat for seat, heard in self.last.items() if seat not in self.present and not heard.has_left)
        return {*self.present, *(seat for seat in broken if not self.is_over(relink_due(self.last[seat].peer)))}

    def names(self, seats: Collection[int]) -> str:
        """Words for the sites in these seats."""
        return some([seat_called(seat, self._node.members) for seat in self._course.sites if seat in seats])

    def dismissed(self) -> set[int]:
        """The seats of the sites in `Node.dismissed`."""
        return {seat for seat in self._node.dismissed.values() if seat is not None}

    def seat_of(self, site: str) -> int | None:
        """The seat of a site that `late` has given."""
        return next((seat for seat in self._course.sites if self._key_at(seat) == site), None)

    def _key_at(self, seat: int) -> str:
        """The id of a seat's site. One that has never been seen gets a word that stands for it like an id."""
        if seat in self.last:
            return self.last[seat].peer.id
        member = self._node.members.last_at(seat)
        return f"seat{seat}" if member is None else member.id

    def late(self) -> dict[str, str]:
        """The names of the sites that most others wait for, by id, whether in a call, in a mean or before the loop."""
        waiting = {seat: each.told.place for seat, each in self.present.items() if self._is_waiting(each.told)}
        if not waiting:
            return {}
        company = set(self.company(max(waiting.values()))) - self._meeting.roster.outside - self.dismissed()
        # The run has gone on without a site that is further behind.
        behind = min(waiting.values()).round - 1 if self._course.is_in_step else -1
        gone = {seat for seat, each in self.last.items() if each.told.exit or each.told.place.round < behind}
        awaited = company - waiting.keys() - gone
        working = awaited & self.present.keys()
        if len(working) > len(company & waiting.keys()):  # if most are slow, none is late
            return {}
        return {self._key_at(seat): seat_called(seat, self._node.members) for seat in working or awaited}

    def _is_waiting(self, told: PlaceTold) -> bool:
        awaits_loop = told.rounds is not None and self._meeting.home.facts.rounds is None
        return awaits_loop or told.call is not None or told.awaits_model or told.deferred_round is not None

    def company(self, place: ScriptPlace) -> Collection[int]:
        """The seats that may come to a place. If a round has only some sites, it is those that are in that round."""
        if self._course.is_in_step or not place.is_in_round:
            return self._course.sites
        return [seat for seat, heard in self.last.items() if heard.told.place.half == place.half]

    def expected(self, place: ScriptPlace) -> tuple[int, ...]:
        """Those of the `company` that a result should have. The sites warn of the others, as peers do."""
        facts = self._meeting.home.facts
        roster = self._meeting.roster
        excused = set(facts.outside)
        if facts.has_no_count:  # Its sites are meant to retire, and each leaves its loop before it stops.
            leaving = (seat for seat, each in self.present.items() if each.told.exit and roster.may_retire(each.peer))
            excused.update(roster.outside, leaving if place.is_in_round else ())
        return tuple(seat for seat in self.company(place) if seat not in excused)

    def may_grow(self, place: ScriptPlace, opened: float) -> bool:
        """Whether a further site may yet turn out to be in the `company` of a call."""
        return len(self.company(place)) < len(self._course.sites) and not self.is_over(opened + _SAMPLE_SECONDS)

    def awaited(
        self, place: ScriptPlace, seats: Collection[int], ready: Collection[int], call: str = "", needed: int = 1
    ) -> list[int]:
        """Those of these seats that are still waited for at a place. For `call` and `needed`, see `deadlines`."""
        # Before and after the loop, a linked site is waited for in any case, since it needs the adder.
        outside = self._meeting.roster.outside.difference(ready, () if place.is_in_round else self.linked())
        seats = [seat for seat in seats if seat not in outside]
        members = {seat: self._member(seat, place, is_ready=seat in ready) for seat in seats}
        patience = 0.0 if place.stage is ScriptStage.LEFT else self._meeting.patience  # nothing is left to miss
        ends = deadlines(members, call, needed, patience)
        ends |= dict.fromkeys(self.dismissed() & ends.keys(), -math.inf)
        awaited = [seat for seat, end in ends.items() if not self.is_over(end)]
        late = {seat: self.present[seat] for seat in seats if seat in self.present and ends[seat] > -math.inf}
        if not awaited and len(ready) >= needed:
            self._give_up(late)
        elif late and len(ready) >= max(needed, 2 * len(late)):  # with more of them silent, the fault may be here
            self._hang_up_on_frozen(late)
        return awaited

    def _member(self, seat: int, place: ScriptPlace, *, is_ready: bool) -> MemberActivity:
        if (heard := self.present.get(seat)) is None:
            since = self._missing_since[seat]
            return MemberActivity("is missing", since, grace_end=since + self._rejoin_seconds)
        activity = "calls" if is_ready else self._activity(seat, heard, place)
        grace_end = -math.inf if heard.has_left else heard.time + self._rejoin_seconds
        return MemberActivity(activity, heard.time, heard.told.pace, heard.told.worked_seconds, grace_end)

    def _activity(self, seat: int, heard: SiteReport, place: ScriptPlace) -> Activity:
        told = heard.told
        if heard.has_left and place.is_in_round and not told.has_final_model:
            return "is missing"  # it may be started again, so patience applies
        if told.awaits_model and told.place < place and not place.is_in_round:
            return "downloads"  # the final model reaches it, even if its edge server has made it miss rounds
        is_there = told.place == place and told.call is not None
        if told.is_past(place) or is_there or told.deferred_round == place.round or self._given_up.get(seat) is heard:
            return "stays out"
        if not place.is_in_round:
            return "works"
        if told.joins and told.place.half == place.half:  # it comes only if the call recalls it
            return "stays out"
        if not self._course.has_server:
            return "works"
        if told.awaits_model:
            return "downloads" if self._is_served(seat, told, place) else "catches up"
        has_missed_mean = place.is_after_mean and told.place < place.half and self._course.trainings == 1
        if has_missed_mean:  # the server has waited for it already
            return "catches up"
        return "works"

    def _is_served(self, seat: int, told: PlaceTold, place: ScriptPlace) -> bool:
        """Whether the model for a place is on its way to a site. Any other site may get none until this call ends."""
        round = place.round if place.is_after_mean else place.round - 1
        if told.place.round != round or not self._means.is_reachable(seat):
            return False
        return round < 0 or told.abstains or seat in self._means.record_for(seat, round).seats

    def _give_up(self, late: Mapping[int, SiteReport]) -> None:
        self._given_up |= late
        for heard in late.values():
            self._pace.judge(heard.peer, heard.told.pace.timings, "not awaited", self._clock() - heard.time)

    def _hang_up_on_frozen(self, late: Mapping[int, SiteReport]) -> None:
        for heard in late.values():
            self._pace.hang_up_if_frozen(heard.peer)
        if not is_resting(self._node):
            self.next_look = min(self.next_look, self._clock() + LOOK_SECONDS)
