"""Answers the pooled calls of the scripts, while this node is their adder; see whereabouts.py.

A call gets its own result, or waits, or fails. An attempt that loses a site is made again.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace

from p2pfl.app.topologies.call_sum import CallSum
from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.app.topologies.messages import (
    AnswerCall,
    AskOutcome,
    CallOutcome,
    KnownOutcome,
    NewsTaken,
    PooledCall,
    ScriptPlace,
)
from p2pfl.app.topologies.referee import LoopReferee
from p2pfl.app.topologies.results import ScriptResults, packed, unpacked
from p2pfl.app.topologies.whereabouts import HeardPlace, Whereabouts
from p2pfl.errors import AggregationAborted, RemoteProtocolError, SumOverflow
from p2pfl.group.calls.departures import GRACE_SECONDS
from p2pfl.node.connection import Connection
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.rounds.secure.all_sites import NOT_ALL_BOUND
from p2pfl.sums.trees.numbers import for_true_mean
from p2pfl.text import plain

__all__ = ["ScriptAdder"]

Callers = Mapping[int, HeardPlace]
_PAUSE_SECONDS = 0.5  # after a failed attempt, so that the reports of its sites arrive before the next
_ATTEMPTS = 3  # among sites that all stay in their call; then one of them refuses, and waiting mends nothing


@dataclass(slots=True)
class _OpenCall:
    """The adder's memory of a place at which scripts wait."""

    opened: float
    failures: int = 0
    hopeless_since: float = math.inf
    asked: set[int] = field(default_factory=set)
    """The seats that have said that they know no result."""


class ScriptAdder:
    """Decides when a call is added, and among which sites."""

    def __init__(
        self, meeting: ScriptMeeting, places: Whereabouts, results: ScriptResults, referee: LoopReferee
    ) -> None:
        self._meeting = meeting
        self._places = places
        self._results = results
        self._referee = referee
        self._node = meeting.node
        self._course = meeting.course
        self._open: dict[ScriptPlace, _OpenCall] = {}
        self._answered: dict[Peer, tuple[Connection | None, int]] = {}  # the link and the ticket of its last call
        self._awaited = ""  # words for what the earliest call waits for
        self._looked = 0  # see Node.change

    async def serve(self) -> None:
        """Act after each report of a script, each change of a link and each deadline."""
        await self._act()
        while True:
            awaited = self._awaited
            with self._node.waiting(awaited) if awaited else nullcontext():
                while self._awaited == awaited:  # one block for one wait, so that the status shows its true length
                    await change_by(self._node, self._looked, self._places.next_look)
                    await self._act()

    async def _act(self) -> None:
        self._looked = self._node.changes
        self._awaited = ""
        self._places.look()
        self._referee.decide()
        waiting: dict[ScriptPlace, dict[int, HeardPlace]] = {}
        for seat, heard in self._places.present.items():
            if heard.told.call is not None and self._answered.get(heard.peer) != (heard.link, heard.told.ticket):
                waiting.setdefault(heard.told.place, {})[seat] = heard
        now = asyncio.get_running_loop().time()
        self._open = {place: self._open.get(place) or _OpenCall(now) for place in waiting}
        for place in sorted(waiting):
            if await self._serve_call(place, waiting[place]):
                self._node.notify_change()  # the reports are outdated by now, so look again
                return

    async def _serve_call(self, place: ScriptPlace, callers: Callers) -> bool:
        """Take the next step for a call. Returns False if it only waits."""
        blank, adding = _planned(place, callers)
        left = tuple(seat for seat, each in self._places.present.items() if each.told.exit and not each.has_left)
        blank = replace(blank, left=left, expected=tuple(self._places.company(place)))
        # A call that has a result must never get a second one, so these two come first.
        if (known := self._results.for_straggler(place, blank.call)) is not None:
            await self._answer(place, known, callers)
            return True
        if await self._ask_those_ahead(blank):
            return True
        needed = max(each.told.fewest for each in (adding or callers).values())
        if self._must_wait(blank, callers, adding, needed):
            self._open[place].hopeless_since = math.inf
            return False
        if len(adding) >= needed or any(each.told.held for each in adding.values()):
            outcome = await self._attempt(blank, adding, needed)
        elif (outcome := self._shortage(blank, callers, len(adding), needed)) is None:
            return False
        if outcome is not None:
            await self._answer(place, outcome, callers)
        return True

    async def _ask_those_ahead(self, blank: CallOutcome) -> bool:
        """In gossip, another node may have been the adder before. Returns whether any site was asked for its result."""
        asked = self._open[blank.place].asked
        ahead = {
            seat: each.peer
            for seat, each in self._places.present.items()
            if each.told.place > blank.place and each.peer.connected and seat not in asked
        }
        if self._course.has_server or not ahead:
            return False

        async def take(peer: Peer, known: KnownOutcome) -> None:
            if known.outcome is not None and known.outcome.place >= blank.place:
                found.append(unpacked(known.outcome, known.content))

        found: list[CallOutcome] = []
        request = AskOutcome(blank.place, blank.call)
        await CallSum(self._meeting, blank).ask(dict.fromkeys(ahead.values(), request), take)
        asked.update(seat for seat, peer in ahead.items() if peer.connected)
        if found:
            await self._results.keep(min(found, key=lambda outcome: outcome.place))
        return True

    def _must_wait(self, blank: CallOutcome, callers: Callers, adding: Callers, needed: int) -> bool:
        places = self._places
        place = blank.place
        company = blank.expected
        passed = {seat for seat, each in places.present.items() if each.told.place > place}
        coming = set(company) - passed - callers.keys()
        at_work = [seat for seat, each in places.present.items() if seat in coming and not each.told.joins]
        wants_all = len(adding) + len(at_work) < needed or self._meeting.patience > 0
        coming_back = wants_all and self._referee.recall_joiners(place)
        is_early = self._meeting.home.facts.rounds is None and len(callers) + len(passed) < self._referee.founders
        # A site of gossip that reaches nobody would get its own value, and could stop the run by it.
        is_cut_off = not self._course.has_server and len(places.present) == 1 < len(self._course.sites)
        # A site that restarts has lost its turn in a round that has only some sites.
        can_return = self._course.is_in_step or not place.is_in_round
        is_short = can_return and len(adding) < needed <= len(adding) + len(coming)
        awaited: Collection[int] = coming
        if not (coming_back or is_early or is_cut_off or is_short):
            awaited = places.awaited(place, company, callers, blank.call.identity(place).key, needed)
        if awaited and not self._awaited:
            self._awaited = f"{places.names(awaited)} to call {plain(str(blank.call))}"
        return bool(awaited) or places.may_grow(place, self._open[place].opened)

    def _shortage(self, blank: CallOutcome, callers: Callers, count: int, needed: int) -> CallOutcome | None:
        """The failure of a call that too few sites can make; None while that may still change."""
        place = blank.place
        failed = replace(blank, failure=f"it needs {needed} sites with a weight, and has {count}")
        others = [each.told for seat, each in self._places.present.items() if seat not in callers]
        skippers = sum(any(end <= place < end.beyond for end in told.ends) for told in others)
        calls = {each.told.call.widened for each in callers.values() if each.told.call}
        if skippers >= len(callers) or len(calls) > 1 or blank.unnamed_before is not None:
            return replace(failed, cause="calls differ")
        # A script that has passed this place may be on its way out with an error, and come back.
        may_change = others and not self._meeting.is_cut(place.round)
        open_call = self._open[place]
        open_call.hopeless_since = min(open_call.hopeless_since, asyncio.get_running_loop().time())
        if may_change and not self._places.is_over(open_call.hopeless_since + GRACE_SECONDS):
            return None
        return failed

    async def _attempt(self, blank: CallOutcome, adding: Callers, needed: int) -> CallOutcome | None:
        """Try the sum once. Returns None if it is to be tried again."""
        unbound = [seat for seat, each in adding.items() if not each.told.all_sites]
        if 0 < len(unbound) < len(adding):
            return replace(blank, failure=f"{NOT_ALL_BOUND} {self._places.names(unbound)}")
        attempt = CallSum(self._meeting, blank, needs_all_sites=not unbound)
        members = [each.peer for each in adding.values()]
        held = next((each.told.held for each in adding.values() if each.told.held), None)
        try:
            if held is not None:
                return await attempt.finished(held, [each.peer for each in adding.values() if each.told.held == held])
            if not self._course.is_masked:
                return await attempt.plain(members)
            return await attempt.masked(members, len(members) if self._meeting.patience else needed)
        except SumOverflow as error:
            return replace(blank, failure=str(error), cause="overflow")
        except (AggregationAborted, RemoteProtocolError) as error:
            failure = attempt.refusal or str(error)
        await asyncio.sleep(_PAUSE_SECONDS)
        open_call = self._open[blank.place]
        if all(each.holds for each in adding.values()):
            open_call.failures += 1
        if open_call.failures < _ATTEMPTS:
            return None
        return replace(blank, failure=failure, cause="too few" if held is None else "lost")

    async def _answer(self, place: ScriptPlace, outcome: CallOutcome, callers: Callers) -> None:
        """Give an outcome to the callers, in an order that leaves one result if this node dies meanwhile.

        A server returns, so it stores the result first. In gossip, the next adder asks the others, so they come first.
        """
        tickets = {each.peer: (each.link, each.told.ticket) for each in callers.values()}

        async def take(peer: Peer, _: NewsTaken) -> None:
            self._answered[peer] = tickets[peer]

        if self._course.has_server:
            await self._results.keep(outcome)
        request = AnswerCall(place, *packed(outcome))
        asking = CallSum(self._meeting, outcome)
        await asking.ask({peer: request for peer in tickets if peer is not self._places.own}, take)
        if self._places.own in tickets:
            await asking.ask({self._places.own: request}, take)
        if asking.refusal:  # that site's report of another adder is on its way
            await asyncio.sleep(_PAUSE_SECONDS)


def _planned(place: ScriptPlace, callers: Callers) -> tuple[CallOutcome, Callers]:
    """The blank outcome of the call that most sites make at a place, and the sites whose values enter it."""
    calls = {seat: each.told.call for seat, each in callers.items() if each.told.call}
    [(usual, _)] = Counter(each.widened for each in calls.values()).most_common(1)
    seats = tuple(seat for seat, call in calls.items() if call.widened == usual)
    call = _with_common_types({calls[seat] for seat in seats})
    is_provisional = any(each.told.exit and each.told.exit.is_forced for each in callers.values())
    idle = tuple(seat for seat in seats if not callers[seat].told.adds)
    blank = CallOutcome(place, call, idle=idle, is_provisional=is_provisional)
    adding = {seat: callers[seat] for seat in seats if callers[seat].told.adds}
    counts = Counter(each.told.unnamed_before for each in callers.values() if each.told.unnamed_before is not None)
    if len(counts) < 2 or call.name:
        return blank, adding
    [(count, _)] = counts.most_common(1)
    adding = {seat: each for seat, each in adding.items() if each.told.unnamed_before == count}
    return replace(blank, unnamed_before=count), adding


def _with_common_types(variants: set[PooledCall]) -> PooledCall:
    """One call for several that differ only in the types of their single numbers."""
    call, *others = variants
    if others:
        call = call.widened
    if call.operation == "average":
        return call.with_layout(for_true_mean(call.layout))
    return call
