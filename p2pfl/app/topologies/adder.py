"""Pools the calls of the scripts by exact sums. The hub adds, or in gossip the lowest seat that a site can reach."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.app.topologies.messages import CallAnswered, CallOutcome, PlaceTold, PooledCall, ScriptPlace, ScriptStage
from p2pfl.app.topologies.results import ScriptResults
from p2pfl.errors import CourseError
from p2pfl.host.interruption import interrupted_by
from p2pfl.node.connection import Connection
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.rounds.secure.all_sites import NOT_ALL_BOUND
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.messages import bulk
from p2pfl.sums.protocols.exact import Total
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.trees.layout import FLOATS, stored
from p2pfl.sums.trees.numbers import for_true_mean
from p2pfl.text import some

__all__ = ["TOPIC", "WEIGHT", "ScriptAdder", "sum_name"]

TOPIC = "script"
WEIGHT = "weight"
"""The name of a call's weight in its sum. The leaves have their numbers."""
_DIAL_SECONDS = 5.0  # for a link to a lower seat, before the next one adds
_SAMPLE_SECONDS = 0.5  # for a site outside of this round, which may just have been asked
_SUM_SECONDS = 60.0  # all sites of a sum wait in their call, so only a hung one takes longer
_LEAST_SECONDS = 300.0  # for a site that is at work, as in a round of a course
_PATIENT_GAPS = 10  # the same, in the longest time between two calls
_RECENT_GAPS = 64  # about twenty rounds with a few calls each; an older stall is forgotten


def sum_name(run: str, place: ScriptPlace) -> str:
    """Each call is a run of exact sums, so a site answers it for one set of sites only."""
    return f"{run} {place.stage} {place.round} {place.is_after_mean} {place.calls}"


class _HeardPlace(NamedTuple):
    told: PlaceTold
    peer: Peer | None  # None for this node's own script
    link: Connection | None
    time: float

    @property
    def holds(self) -> bool:
        return self.peer is None or self.link is self.peer.active or self.told.place.stage is ScriptStage.LEFT

    def has_reached(self, place: ScriptPlace) -> bool:
        """Whether the script waits in the call at this place, or will never make it."""
        own = self.told.place
        return own > place or own.stage is ScriptStage.LEFT or (own == place and self.told.call is not None)


class ScriptAdder:
    """The role that knows where the scripts are, while this node is the one that adds."""

    def __init__(self, meeting: ScriptMeeting, results: ScriptResults) -> None:
        self.answer: CallOutcome | None = None
        """The last one for this node's own script."""
        self._meeting = meeting
        self._results = results
        self._node = meeting.node
        self._course = meeting.course
        self._clock = asyncio.get_running_loop().time
        self._heard: dict[Peer | None, _HeardPlace] = {}
        self._answered: dict[int, _HeardPlace] = {}  # by seat, like the next two
        self._late: dict[int, _HeardPlace | None] = {}  # not awaited again until they move
        self._missed_since: dict[int, float] = {}
        self._opened: dict[ScriptPlace, float] = {}
        self._last_closed = self._clock()
        self._gaps = deque([0.0], _RECENT_GAPS)

    def chosen(self) -> str | None:
        """The id of the node that adds for this one; None while there is no link to it."""
        node = self._node
        facts = self._meeting.home.facts
        for seat in range(facts.seat):
            peer = node.at(seat) if seat else node.peer(facts.hub)
            if peer is not None and peer.connected:
                self._missed_since.pop(seat, None)
                return peer.id
            if self._course.has_server or node.seat is None:
                return None
            node.want([seat])
            if seat not in self._missed_since:
                self._missed_since[seat] = self._clock()
                asyncio.get_running_loop().call_later(_DIAL_SECONDS + _SAMPLE_SECONDS, node.notify_change)
            if self._clock() < self._missed_since[seat] + _DIAL_SECONDS:
                return None
        return node.id

    @PlaceTold.handler
    def place(self, told: PlaceTold, peer: Peer) -> None:
        if told.run == self._meeting.home.facts.run:
            self.note_place(told, peer)

    def note_place(self, told: PlaceTold, peer: Peer | None) -> None:
        self._heard[peer] = _HeardPlace(told, peer, None if peer is None else peer.active, self._clock())
        self._node.notify_change()

    def _places(self) -> dict[int, _HeardPlace]:
        meeting = self._meeting
        holding = (heard for heard in self._heard.values() if heard.holds)
        found = {meeting.seat if heard.peer is None else meeting.seat_of(heard.peer): heard for heard in holding}
        return {seat: found[seat] for seat in self._course.sites if seat in found}

    async def serve(self) -> None:
        """Begin the loop and answer calls, whenever the sites are ready."""
        while True:
            looked = self._node.changes
            places = self._places() if self.chosen() == self._node.id else {}
            self._begin_loop(places)
            waiting = {
                seat: each for seat, each in places.items() if each.told.call and self._answered.get(seat) != each
            }
            wake = math.inf
            for place in sorted({each.told.place for each in waiting.values()}):
                callers = {seat: each for seat, each in waiting.items() if each.told.place == place}
                wake = min(wake, await self._serve_call(place, callers))
            with self._node.waiting(self._absent) if waiting and self._lacks_sites(places) else nullcontext():
                await change_by(self._node, looked, wake)

    def _lacks_sites(self, places: dict[int, _HeardPlace]) -> bool:
        return len(places) < min(_demanded(places.values()), len(self._course.sites))

    def _absent(self) -> str:
        away = sorted(set(self._course.sites) - self._places().keys())
        return f"{missing_seats(self._node, away, len(away))}, as a site's policy asks for all sites"

    def _begin_loop(self, places: dict[int, _HeardPlace]) -> None:
        counts = Counter(each.told.rounds for each in places.values() if each.told.rounds is not None)
        if self._meeting.home.facts.rounds is None and counts.total() >= self._needed:
            self._meeting.begin(counts.most_common(1)[0][0])

    def awaited_for_loop(self) -> str:
        if self._meeting.seat:
            return "all sites to reach group.rounds"
        places = self._places()
        ready = sum(each.told.rounds is not None for each in places.values())
        return f"{self._needed} sites to reach group.rounds; {len(places)} are linked, and {ready} have reached it"

    @property
    def _needed(self) -> int:
        """The sites without which a run does not begin."""
        return self._course.shape.settings.min_clients or len(self._course.sites)

    async def outlast(self) -> None:
        """Wait until no script needs this node to add. While all scripts are at work, none is late."""
        with self._node.waiting("the end of the other sites' scripts"):
            while self.chosen() == self._node.id:
                stages = {each.told.place.stage for each in self._places().values()}
                do_all_work = stages and ScriptStage.LEFT not in stages
                deadline = math.inf if do_all_work else self._deadline(ScriptPlace(ScriptStage.LEFT))
                if deadline <= self._clock():
                    return
                await change_by(self._node, self._node.changes, deadline)

    async def _serve_call(self, place: ScriptPlace, callers: dict[int, _HeardPlace]) -> float:
        """Returns the time at which to try again."""
        [(call, _)] = Counter(each.told.call.widened for each in callers.values() if each.told.call).most_common(1)
        if (outcome := self._results.at(place, call)) is None:
            if (deadline := self._deadline(place)) > self._clock():
                return deadline
            outcome = await self._added(*_planned(place, call, callers))
            await self._results.keep(outcome)
            self._gaps.append(self._opened.pop(place) - self._last_closed)
            self._last_closed = self._clock()
        self._answered |= callers
        answer = CallAnswered(replace(outcome, content=b""), bulk(outcome.content))
        self._node.spawn(self._node.tell_all([each.peer for each in callers.values() if each.peer], answer))
        if self._meeting.seat in callers:
            self.answer = outcome
            self._node.notify_change()
        return math.inf

    def _deadline(self, place: ScriptPlace) -> float:
        """The time until which some site may still come to this place."""
        now = self._clock()
        places = self._places()
        if _demanded(places.values()) and place.stage is not ScriptStage.LEFT:
            is_one_coming = not all(each.has_reached(place) or each.told.awaits_model for each in places.values())
            if is_one_coming or self._lacks_sites(places):
                return math.inf
        if self._meeting.home.facts.rounds is None:
            self._opened[place] = now
            return math.inf if sum(each.has_reached(place) for each in places.values()) < self._needed else 0.0
        opened = self._opened.setdefault(place, now)
        gap = max(*self._gaps, opened - self._last_closed)
        rejoin_seconds = self._course.shape.settings.rejoin_seconds
        missing = (seat for seat in self._course.sites if seat not in places or not places[seat].has_reached(place))
        behind = {seat: places.get(seat) for seat in missing if (seat, places.get(seat)) not in self._late.items()}
        linked = [each for each in behind.values() if each is not None]
        ends = [self._away_since(seat, opened) + rejoin_seconds for seat, each in behind.items() if each is None]
        if place.is_in_round and not self._course.is_in_step:
            linked = [each for each in linked if replace(each.told.place, calls=place.calls) == place]
            ends = [opened + _SAMPLE_SECONDS] * bool(behind)
        if place.is_in_round and all(each.told.awaits_model for each in linked):  # perhaps from those in this call
            ends += (max(opened, each.time) + max(rejoin_seconds, gap) for each in linked)
        elif linked:
            ends.append(opened + max(_LEAST_SECONDS, _PATIENT_GAPS * gap))
        deadline = max(ends, default=0.0)
        if opened + _SAMPLE_SECONDS < deadline <= now:
            self._late |= {seat: each for seat, each in behind.items() if each is None or each in linked}
        return deadline

    def _away_since(self, seat: int, opened: float) -> float:
        """The start of the wait for a site without a link. The round before a call has waited for it already."""
        member = self._node.members.last_at(seat)
        lost_at = None if member is None else self._node.peer(member.id).lost_at
        return opened if lost_at is None else min(opened, lost_at)

    async def _added(self, blank: CallOutcome, adding: dict[int, _HeardPlace]) -> CallOutcome:
        node = self._node
        is_masked = self._course.is_masked
        demanded = _demanded(adding.values())
        if demanded and (unbound := [f"seat {seat}" for seat, each in adding.items() if not each.told.all_sites]):
            return replace(blank, failure=f"{NOT_ALL_BOUND} {some(unbound)}")
        if len(adding) < (fewest := max(demanded, FEWEST_MASKED) if is_masked else 1):
            return replace(blank, failure=f"it needs {fewest} sites with a weight, and has {len(adding)}")

        async def loss() -> CourseError:
            await wait_while(node, lambda: all(each.holds for each in adding.values()), _SUM_SECONDS)
            return CourseError("a site was lost during the sum")

        ids = tuple(node.id if each.peer is None else each.peer.id for each in adding.values())
        adder = SumAdder(node, sum_name(self._meeting.home.facts.run, blank.place), TOPIC, ids, masked=is_masked)
        try:
            async with interrupted_by(loss):
                total = await adder.total(b"")
            return replace(blank, seats=tuple(adding), ids=ids, content=_content(blank.call, total))
        except CourseError as error:
            return replace(blank, failure=str(error))


def _demanded(places: Iterable[_HeardPlace]) -> int:
    return max((each.told.all_sites for each in places), default=0)


def _planned(
    place: ScriptPlace, call: PooledCall, callers: dict[int, _HeardPlace]
) -> tuple[CallOutcome, dict[int, _HeardPlace]]:
    """The blank outcome of a widened call, and the sites whose values enter it."""
    variants = {own for each in callers.values() if (own := each.told.call) and own.widened == call}
    adding = {seat: each for seat, each in callers.items() if each.told.call in variants and each.told.adds}
    if len(variants) == 1:
        [call] = variants
    if call.operation == "average":
        call = call.with_layout(for_true_mean(call.layout))
    counts = Counter(each.told.unnamed_before for each in callers.values() if each.told.unnamed_before is not None)
    if len(counts) < 2 or call.name:
        return CallOutcome(place, call), adding
    [(usual, _)] = counts.most_common(1)
    adding = {seat: each for seat, each in adding.items() if each.told.unnamed_before == usual}
    return CallOutcome(place, call, unnamed_before=usual), adding


def _content(call: PooledCall, total: Total) -> bytes:
    """The result as a flat tree. Raises CourseError."""
    content = call.layout.blank()
    try:
        [divisor] = total.reals[WEIGHT] if call.operation == "average" else [1]
        for number, (leaf, entries) in enumerate(call.layout.views(content)):
            values = [each / divisor for each in total.reals[str(number)]]
            is_float = leaf.dtype in FLOATS
            entries[:] = stored(np.array(values, np.float64), leaf.dtype) if is_float else [*map(round, values)]
    except (ArithmeticError, KeyError, ValueError):
        raise CourseError("the sum does not fit the types of the pytree") from None
    return content.tobytes()
