"""Answers the pooled calls of the scripts, while this node is their adder; see run/progress.py.

A call gets its own result, or waits, or fails. An attempt that loses a site is made again.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from p2pfl.errors import AggregationAborted, RemoteProtocolError, SumOverflow
from p2pfl.node.connection import Connection
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.script.course_backend.pooling.attendance import StarAttendance
from p2pfl.script.course_backend.pooling.call_sum import CallSum
from p2pfl.script.course_backend.pooling.referee import LoopReferee
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import (
    AnswerCall,
    AskOutcome,
    CallOutcome,
    KnownOutcome,
    LastingAbsence,
    NewsTaken,
    PlaceTold,
    PooledCall,
    RevealedSum,
    ScriptPlace,
    ScriptStage,
)
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.progress import ProgressTable, SiteReport
from p2pfl.script.course_backend.run.results import ScriptResults, packed, unpacked
from p2pfl.sums.claims import are_consistent, subject_of
from p2pfl.sums.stance import MemberPlan
from p2pfl.sums.trees.numbers import for_true_mean
from p2pfl.text import plain, some

__all__ = ["ScriptAdder"]

Callers = Mapping[int, SiteReport]
_PAUSE_SECONDS = 0.5  # After a failed attempt, the reports of its sites must arrive before the next one.
_ATTEMPTS = 3  # If so many fail while all sites stay in their call, one of them refuses, and waiting mends nothing.


@dataclass(slots=True)
class _OpenCall:
    """The adder's memory of a place at which scripts wait."""

    opened: float
    """The time at which the first caller was seen, on the event loop's clock."""
    failures: int = 0
    hopeless_since: float = math.inf
    """The time since which the call has had too few sites, and none to wait for."""
    asked: set[int] = field(default_factory=set)
    """The seats that have said that they know no result."""
    unfinished: set[str] = field(default_factory=set)
    """The sessions that were partly revealed, and that an attempt has failed to finish."""


class _PlannedCall(NamedTuple):
    """The call that most sites make at a place, by their present reports."""

    blank: CallOutcome
    """Its outcome, still without the sites of the sum and without the content."""
    callers: Callers
    """All sites that wait at the place, also in another call or without a weight. Each of them gets the outcome."""
    adding: Callers
    """The callers whose values enter the sum, once there is one."""
    needed: int
    """The fewest sites with which the sum keeps the rules of all that add."""

    @property
    def willing(self) -> set[int]:
        """The sites that add. In a loop, also those with the weight 0, since no missing site need replace them."""
        idle = self.blank.idle if self.blank.place.stage is ScriptStage.LOOP else ()
        return {*self.adding, *idle}


class ScriptAdder:
    """Decides when a call is added, and among which sites."""

    def __init__(
        self,
        meeting: ScriptMeeting,
        progress: ProgressTable,
        results: ScriptResults,
        referee: LoopReferee,
        attendance: StarAttendance,
        missed: EndWatch,
    ) -> None:
        self._meeting = meeting
        self._progress = progress
        self._results = results
        self._referee = referee
        self._attendance = attendance
        self._missed = missed
        self._node = meeting.node
        self._course = meeting.course
        self._open: dict[ScriptPlace, _OpenCall] = {}
        # A site's report still has its call just after the answer, so the link and the ticket of that call are kept.
        self._answered: dict[Peer, tuple[Connection | None, int]] = {}
        self._awaited = ""  # These words tell the user for whom the earliest call waits.
        self._held_up: tuple[MemberPlan, str] | None = None  # The rule on absences holds up this sum, of this call.
        self._looked = 0  # This is `Node.changes` at the last look, so that no change during a sum is missed.

    async def serve(self) -> None:
        """Act after each report of a script, each change of a link and each deadline."""
        await self._act()
        while True:
            awaited = self._awaited
            shown = self._node.waiting(awaited, kind=self._attendance.wait_kind) if awaited else nullcontext()
            with shown:
                while self._awaited == awaited:  # One wait has one block, so that the status shows its true length.
                    # `ProgressTable.note` ends this wait with each report, and `_act` after each step. A change of a
                    # link and the facts that `ScriptMeeting` stores end it too.
                    await change_by(self._node, self._looked, self._progress.next_look)
                    await self._act()

    async def _act(self) -> None:
        """Read the reports, let the referee judge them, and take at most one step for one call."""
        self._looked = self._node.changes
        self._awaited = ""
        self._held_up = None
        self._progress.look()
        await self._attendance.look()
        self._referee.decide()
        waiting = self._unanswered()
        now = asyncio.get_running_loop().time()
        self._open = {place: self._open.get(place) or _OpenCall(now) for place in waiting}
        # The earliest place comes first, since a later call may be waiting for the sites that are still there.
        for place in sorted(waiting):
            has_stepped = await self._serve_call(self._plan(place, waiting[place]))
            if has_stepped:
                self._node.notify_change()  # The step has taken time, so `serve` must look at the reports again.
                return
        self._announce()

    def _announce(self) -> None:
        """Tell the sites' users for whom a call waits, or that none does any more."""
        plan, step = self._held_up or (None, "")
        self._attendance.announce(plan, step, source="call")

    def _unanswered(self) -> dict[ScriptPlace, dict[int, SiteReport]]:
        """The sites that wait in a call, by place and seat."""
        waiting: dict[ScriptPlace, dict[int, SiteReport]] = {}
        for seat, heard in sorted(self._progress.present.items()):  # In a tie, the lowest seat has the usual call.
            if heard.told.call is not None and self._answered.get(heard.peer) != (heard.link, heard.told.ticket):
                callers = waiting.setdefault(heard.told.place, {})
                callers[seat] = heard
        return waiting

    def _plan(self, place: ScriptPlace, callers: Callers) -> _PlannedCall:
        blank, adding = _usual_call(place, callers)
        left = tuple(seat for seat, each in self._progress.present.items() if each.told.exit and not each.has_left)
        deferred = {seat for seat, each in self._progress.present.items() if each.told.deferred_round == place.round}
        idle = (*blank.idle, *sorted(deferred - callers.keys()))
        blank = replace(blank, idle=idle, left=left, expected=self._progress.expected(place))
        if place.stage is ScriptStage.AFTER and self._meeting.home.facts.is_endless:
            blank = replace(blank, is_provisional=True)
        needed = max(each.told.fewest for each in (adding or callers).values())
        return _PlannedCall(blank, callers, adding, needed)

    async def _serve_call(self, plan: _PlannedCall) -> bool:
        """Take the next step for a call: recall its result, wait, add, or fail. Returns False if it only waits."""
        blank = plan.blank
        # A call that has a result must never get a second one, so these two steps come first.
        known = self._results.for_straggler(blank.place, blank.call)
        if known is not None:
            await self._answer(blank.place, known, plan.callers)
            return True
        has_asked = await self._ask_those_ahead(blank)
        if has_asked:
            return True
        # The wait comes before the sum, which would leave out a site that is still on its way.
        is_waiting = self._wait_for_sites(plan)
        if is_waiting and self._referee.absence is None:
            self._open[blank.place].hopeless_since = math.inf
            return False
        if is_waiting:
            await self._answer(blank.place, replace(blank, absence=self._referee.absence), plan.callers)
            return True
        # Only now is it known what most sites call. The rest are refused alone, so the others can wait for a repair.
        if odd := _odd_callers(plan, self._others(plan)):
            await self._answer(blank.place, replace(blank, cause="calls differ"), odd)
            return True
        if self._is_passed_by_all(plan):  # Without masks, the caller would get its own value as the pooled one.
            plan = plan._replace(needed=max(plan.needed, 2))
        accepted = self._attendance.plan(plan.adding)
        adding = {seat: each for seat, each in plan.adding.items() if each.peer.id in accepted.members}
        # A sum whose masks have begun to come off had enough sites, so fewer may finish it.
        if len(adding) >= plan.needed or _held_sum(adding) is not None:
            self._attendance.announce(accepted, "", source="call")  # A newcomer learns why it stays out.
            idle = (*blank.idle, *sorted(plan.adding.keys() - adding.keys()))
            outcome = await self._attempt(replace(blank, idle=idle), adding, plan.needed)
            if outcome is not None:
                await self._answer(blank.place, outcome, plan.callers)
            return True
        failure = self._shortage(plan)
        if failure is None:
            return False
        await self._answer(blank.place, failure, plan.callers)
        return True

    # -- a result of an earlier adder --------------------------------------------------------------------------------

    async def _ask_those_ahead(self, blank: CallOutcome) -> bool:
        """Ask the sites that have passed a place for its result, and keep that. Returns whether any was asked.

        This is needed only in gossip, where another node may have been the adder before.
        """
        asked = self._open[blank.place].asked
        ahead = {
            seat: each.peer
            for seat, each in self._progress.present.items()
            if each.told.place > blank.place and each.peer.connected and seat not in asked
        }
        if self._course.has_server or not ahead:
            return False
        found: list[CallOutcome] = []

        async def take(peer: Peer, known: KnownOutcome) -> None:
            if known.outcome is not None and known.outcome.place >= blank.place:
                found.append(unpacked(known.outcome, known.content))

        request = AskOutcome(blank.place, blank.call)
        await CallSum(self._meeting, blank).ask(dict.fromkeys(ahead.values(), request), take)
        # A site whose link has broken may not have answered, so it is asked again when it is back.
        asked.update(seat for seat, peer in ahead.items() if peer.connected)
        if found:  # A site that has forgotten this result gives a later one, so the earliest is the best.
            await self._results.keep(min(found, key=lambda outcome: outcome.place))
        return True

    # -- the wait for further sites ----------------------------------------------------------------------------------

    def _wait_for_sites(self, plan: _PlannedCall) -> bool:
        """Recall the sites that a call needs, and note for whom it waits. Returns whether it must still wait."""
        progress = self._progress
        place = plan.blank.place
        passed = {seat for seat, each in progress.present.items() if each.told.is_past(place)}
        if self._is_in_endless_loop(place):  # A script that has left it may be started again.
            passed = {seat for seat in passed if progress.present[seat].told.exit is None}
        company = progress.company(place)
        coming = set(company) - passed - plan.callers.keys() - set(plan.blank.idle)
        has_recalled = False
        if self._needs_joiners(plan, coming):
            has_recalled = self._referee.recall_joiners(place)
        awaited: Collection[int] = coming
        if not (has_recalled or self._has_no_deadline(plan, passed, coming)):
            key = plan.blank.call.identity(place).key
            awaited = progress.awaited(place, company, plan.callers, key, plan.needed)
        indispensable = self._note_indispensable(plan, coming, awaited)
        if not (awaited or indispensable):
            return progress.may_grow(place, self._open[place].opened)
        if not self._awaited:
            self._awaited = f"{some(indispensable) or progress.names(awaited)} to call {plain(str(plan.blank.call))}"
        return True

    def _note_indispensable(self, plan: _PlannedCall, coming: set[int], awaited: Collection[int]) -> list[str]:
        """The names of the sites that a call awaits without a limit, since no sum is allowed without them."""
        present = self._progress.present
        # Those that are linked and in time hold nothing up, so a healthy run announces no wait.
        expected = plan.willing | (present.keys() & awaited)
        wait = self._attendance.wait_of(expected)
        if wait is None or self._meeting.is_cut(plan.blank.place.round):
            return []
        self._held_up = self._held_up or (self._attendance.plan(expected), plain(str(plan.blank.call)))
        # A site that has passed the call, or is in it without a value, makes it fail instead.
        not_coming = {each.peer.id for seat, each in present.items() if seat not in coming}
        return sorted(name for site, name in wait.awaited.items() if site not in not_coming)

    def _needs_joiners(self, plan: _PlannedCall, coming: set[int]) -> bool:
        """Whether restarted scripts must come to a call. That costs each a training, so they are spared if possible."""
        at_work = [seat for seat, each in self._progress.present.items() if seat in coming and not each.told.joins]
        if self._attendance.must_wait([*plan.adding, *at_work]):
            return True
        return len(plan.adding) + len(at_work) < plan.needed or self._meeting.patience > 0

    def _has_no_deadline(self, plan: _PlannedCall, passed: set[int], coming: set[int]) -> bool:
        """Whether a call waits for all sites that are `coming`, however slow or long missing they are."""
        if self._attendance.lacks_founders:
            return True
        if self._meeting.home.facts.rounds is None and not self._attendance.may_begin({*plan.callers, *passed}):
            return True
        # A site of gossip that reaches nobody would get its own value, and could stop the run by it.
        if not self._course.has_server and len(self._progress.present) == 1 < len(self._course.sites):
            return True
        # A call that would fail without them waits too. But a site that restarts has lost its turn in a sampled round.
        can_return = self._course.is_in_step or not plan.blank.place.is_in_round
        return can_return and len(plan.willing) < plan.needed <= len(plan.willing) + len(coming)

    def _is_in_endless_loop(self, place: ScriptPlace) -> bool:
        is_in_loop = place.stage is ScriptStage.LOOP and not self._meeting.is_cut(place.round)
        return is_in_loop and self._meeting.home.facts.has_no_count

    def _others(self, plan: _PlannedCall) -> list[PlaceTold]:
        return [each.told for seat, each in self._progress.present.items() if seat not in plan.callers]

    def _is_passed_by_all(self, plan: _PlannedCall) -> bool:
        """Whether a call has only one caller, since the other scripts have cancelled it and gone on."""
        place = plan.blank.place
        company = set(self._progress.company(place)) - set(plan.blank.idle)  # A quiet site has cancelled nothing.
        others = (each.told for seat, each in self._progress.present.items() if seat in company and not each.has_left)
        return len(plan.callers) == 1 and any(told.place > place and told.exit is None for told in others)

    def _shortage(self, plan: _PlannedCall) -> CallOutcome | None:
        """The failure of a call that too few sites can make, or None while that may still change."""
        if self._missed.is_left_behind:  # The others have stored its result, and any of them can hand that over.
            return None
        place = plan.blank.place
        needed = f"{plan.needed} sites with a weight"
        if not are_consistent(each.told.model for each in plan.callers.values()):
            needed += " and the same global model"
        failed = replace(plan.blank, failure=f"it needs {needed}, and has {len(plan.adding)}")
        others = self._others(plan)
        # A quiet site must cost no error, and nothing but a script's own mistake ends a loop without a count.
        has_quiet_sites = len(plan.willing) > len(plan.adding) and not self._meeting.is_cut(place.round)
        if (has_quiet_sites or self._is_in_endless_loop(place)) and not _is_skipped(plan, others):
            return replace(failed, cause="empty")
        wait = self._attendance.wait_of(plan.adding) if len(plan.adding) >= plan.needed else None
        if wait is not None:
            failed = replace(failed, absence=LastingAbsence(wait))
        elif _is_skipped(plan, others):  # No wait would mend that.
            return replace(failed, cause="calls differ")
        # A script that has passed this place may be on its way out with an error, and come back. A consent may be on
        # its way too.
        may_change = bool(others or wait) and not self._meeting.is_cut(place.round)
        open_call = self._open[place]
        open_call.hopeless_since = min(open_call.hopeless_since, asyncio.get_running_loop().time())
        if may_change and not self._progress.is_over(open_call.hopeless_since + GRACE_SECONDS):
            return None
        return failed

    # -- the sum, and the answer -------------------------------------------------------------------------------------

    async def _attempt(self, blank: CallOutcome, adding: Callers, needed: int) -> CallOutcome | None:
        """Try the sum once. Returns its result or failure, or None if it is to be tried again."""
        open_call = self._open[blank.place]
        held = _held_sum(adding)
        # The shares of a sum are lost with the processes of its sites. The same sites may then make it again.
        again = {seat: each for seat, each in adding.items() if held is not None and each.peer.id in held.ids}
        is_remade = held is not None and held.session in open_call.unfinished and len(again) == len(held.ids)
        attempt = CallSum(self._meeting, blank, is_remade=is_remade)
        try:
            if is_remade:
                return await attempt.masked([each.peer for each in again.values()], len(again))
            return await self._sum(attempt, adding, needed)
        except SumOverflow as error:  # The same values would overflow again.
            return replace(blank, failure=str(error), cause="overflow")
        except (AggregationAborted, RemoteProtocolError) as error:
            failure = attempt.refusal or str(error)
        await asyncio.sleep(_PAUSE_SECONDS)
        if held is not None and held.session not in open_call.unfinished:
            open_call.unfinished.add(held.session)
            return None
        # An attempt that has lost a site does not count, since the next one has other sites, or waits for that one.
        if all(each.holds for each in adding.values()):
            open_call.failures += 1
        if open_call.failures < _ATTEMPTS:
            return None
        if _held_sum(adding) is not None:
            return replace(blank, failure=failure, cause="lost")
        return replace(blank, failure=failure, cause="too few")

    async def _sum(self, attempt: CallSum, adding: Callers, needed: int) -> CallOutcome:
        # A sum that was partly revealed must be finished. A second one over other sites would show their difference.
        held = _held_sum(adding)
        if held is not None:
            holders = [each.peer for each in adding.values() if each.told.held == held]
            return await attempt.finished(held, holders)
        members = [each.peer for each in adding.values()]
        if not self._course.is_masked:
            return await attempt.plain(members)
        await self._attendance.note_list([each.id for each in members])
        # With patience, the sum fails if it loses any site, so that the next attempt can wait for that one.
        fewest = len(members) if self._meeting.patience else needed
        return await attempt.masked(members, fewest)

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
        # This node's own script stores the result when it gets it, so it is the last.
        await asking.ask({peer: request for peer in tickets if peer is not self._progress.own}, take)
        if self._progress.own in tickets:
            await asking.ask({self._progress.own: request}, take)
        if asking.refusal:  # That site obeys another adder, and its report about that is on its way.
            await asyncio.sleep(_PAUSE_SECONDS)


def _usual_call(place: ScriptPlace, callers: Callers) -> tuple[CallOutcome, Callers]:
    """The blank outcome of the call that most sites make at a place, and the sites whose values enter it."""
    calls = {seat: each.told.call for seat, each in callers.items() if each.told.call}
    [(usual, _)] = Counter(each.widened for each in calls.values()).most_common(1)
    seats = tuple(seat for seat, call in calls.items() if call.widened == usual)
    call = _with_common_types({calls[seat] for seat in seats})
    is_provisional = any(each.told.exit and each.told.exit.is_forced for each in callers.values())
    idle = tuple(seat for seat in seats if not callers[seat].told.adds)
    is_changed = any(callers[seat].told.is_of_changed_model for seat in seats)
    blank = CallOutcome(place, call, idle=idle, is_provisional=is_provisional, is_of_changed_model=is_changed)
    return blank, _with_usual_model({seat: callers[seat] for seat in seats if callers[seat].told.adds})


def _odd_callers(plan: _PlannedCall, others: list[PlaceTold]) -> Callers:
    """The sites that make another call than most, or one that others skip; see peer_protocol/calls/comparison.py."""
    place = plan.blank.place
    has_passed = not place.is_in_round and any(told.place.stage > place.stage and not told.exit for told in others)
    # Without masks, a call that no other script makes would have a result: the caller's own value.
    if len(plan.callers) == 1 >= plan.needed and (has_passed or _is_skipped(plan, others)):
        return plan.callers
    usual = plan.blank.call.widened
    odd = [seat for seat, each in plan.callers.items() if each.told.call and each.told.call.widened != usual]
    return {seat: plan.callers[seat] for seat in odd}


def _with_usual_model(adding: Callers) -> Callers:
    """The sites without those that have another model than most, as a straggler may. No sum with them is unmasked."""
    usual: dict[bytes, bytes] = {}
    for model, _ in Counter(each.told.model for each in adding.values()).most_common():
        usual.setdefault(subject_of(model), model)
    return {seat: each for seat, each in adding.items() if each.told.model in usual.values()}


def _with_common_types(variants: set[PooledCall]) -> PooledCall:
    """One call for several that differ only in the types of their single numbers."""
    call, *others = variants
    if others:  # Types are widened only if they differ, so that a sum of integers stays exact.
        call = call.widened
    if call.operation == "average":  # A mean of integers must not be rounded.
        return call.with_layout(for_true_mean(call.layout))
    return call


def _held_sum(adding: Callers) -> RevealedSum | None:
    """The sum of this call that one of its sites has helped to reveal, if there is one."""
    return next((each.told.held for each in adding.values() if each.told.held), None)


def _is_skipped(plan: _PlannedCall, others: list[PlaceTold]) -> bool:
    """Whether a call lacks sites because their scripts skip it."""
    place = plan.blank.place
    skippers = sum(any(end <= place < end.beyond for end in told.ends) for told in others)
    return skippers >= len(plan.callers)
