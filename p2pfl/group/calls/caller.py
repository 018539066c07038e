"""A member's side of the steps. It tells the leader of its call, and ends the call with a result."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import numpy as np

from p2pfl.errors import (
    InvalidTree,
    JournalError,
    LinkError,
    PolicyError,
    RemoteError,
    RemoteProtocolError,
    SumLost,
)
from p2pfl.group.calls.adder import CallAdder
from p2pfl.group.calls.all_sites import AllSitesRule
from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.commits import Commits
from p2pfl.group.calls.departures import Departures
from p2pfl.group.calls.history import Outcome, ambiguous
from p2pfl.group.calls.identity import NO_ROUND
from p2pfl.group.calls.lineage import Stamp, is_replaced, stamp_of
from p2pfl.group.calls.misses import MissWatch, ScriptStanding
from p2pfl.group.calls.outlier_news import OutlierInMean, own_excess_words
from p2pfl.group.calls.own_pace import WorkTimer
from p2pfl.group.calls.results import MAX_REASON, StepResult
from p2pfl.group.calls.round_calls import RoundCalls
from p2pfl.group.calls.step_messages import (
    AskLoop,
    CallStatus,
    EndCall,
    GiveUpSums,
    JudgeCall,
    LoopAnswer,
    Phase,
    RefuseTree,
    ReportStatus,
    RunRound,
    Shortage,
    SitOut,
    StateVersion,
)
from p2pfl.group.calls.steps import StepLeader
from p2pfl.link.base import random_name
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.numbers import widened
from p2pfl.text import plain

__all__ = ["GroupCaller"]

_BREAK_SECONDS = 2.0  # members that leave a loop at the same line do so within this time
_NO_VERSION = -1  # no result follows it, since their versions begin with 1
_RETRY_SECONDS = 0.5
_SHORT_WORK_SECONDS = 0.02  # less than a usual round trip, and enough for a script's thread to make its next call


class GroupCaller(CallAdder):
    """The role that has a member's one open call."""

    def __init__(
        self,
        commits: Commits,
        rule: AllSitesRule,
        departures: Departures,
        timer: WorkTimer,
        pledges: Pledges,
        minimums: SiteMinimums,
        run: str,
    ) -> None:
        super().__init__(commits, rule, timer, pledges, minimums, run)
        self.departures = departures
        self.steps = StepLeader(self._node, commits, departures, self, rule)
        self.has_made_last_call = False
        """Whether the program has ended, although this member still votes and leads. Call `notify_change` then."""
        self.is_absent = False
        """Whether the others are to go on without this member, until its next call."""
        self.round_calls = RoundCalls()
        self._misses = MissWatch(self._node, commits, timer, self.fewest)
        self._has_entered = False
        self._has_called = False
        self._noted = -1  # the version of the last state that `_note_state` has seen
        self._stamp: Stamp | None = None  # that of the last state that `_note_fork` has seen
        self.seen_version = 0
        """The version of the newest result when the last call ended."""
        self._reported: object = None  # the last status, with the leader and the link that it was sent to
        self._is_noted = False  # by another node that led, and knew no later result

    @property
    def is_heard(self) -> bool:
        """Whether a leader has heard of this member, and knew no later result.

        A restarted founder takes itself for the leader, so its own word counts only once a member follows it.
        """
        return self._is_noted or (self.steps.is_followed and self._commits.is_current)

    def enter(self) -> None:
        """Record that the member's program begins."""
        self._note_state()
        self._has_entered = True
        self.history.entered = self._commits.state.newest_version
        self.timer.begin_work()

    # -- the call ----------------------------------------------------------------------------------------------------

    @contextmanager
    def calling(self, call: GroupCall) -> Iterator[None]:
        """Keep a call open. If it is cancelled, a value that is in a sum already stays there."""
        call.ticket = call.ticket or random_name(self._node.transport, 8)
        call.basis = call.basis or call.ticket
        self._note_state()
        self._call = call
        self._has_called = True
        self._misses.note_call(call)
        self.timer.begin_call(call.id)
        call.made_at = self._commits.state.newest_version
        self.is_absent = False
        call.is_used = self._pledges.is_used(call.basis)
        self.settle()
        self._node.notify_change()
        try:
            yield
        finally:
            self._call = None
            call.is_closed = True
            if call.id.operation != "finish":
                self.timer.begin_work()
                self._misses.note_end(call)
            self.is_absent = isinstance(call.outcome, InvalidTree | PolicyError | JournalError | RemoteProtocolError)
            self._note_end(call)
            self._node.notify_change()

    def settle(self) -> None:
        state = self._commits.state
        self._note_fork()
        self._note_state()
        pledge = self._pledge
        if pledge is not None and pledge.step != state.sums:
            nonce = pledge.client.session.nonce
            if nonce == self._answered or state.loss_of([nonce]) is not None:
                self._leave()  # frees the masked sum, which no leader needs any more
        if (call := self._open_call) is None:
            return
        if not call.sessions:
            call.is_used |= self._pledges.is_spent(call.basis, state.sums)
        if (
            outcome := self._forgery() or self.history.outcome(call, state) or self._loss(call) or self._kept(call)
        ) is not None:
            self._end(call, outcome)

    def _note_fork(self) -> None:
        """A value that was given in a replaced past is in no result of the new one, even if the versions fit."""
        state = self._commits.state
        call = self._open_call
        if call is not None and call.given_at is not None and is_replaced(state.lineage, self._stamp):
            call.given_at = _NO_VERSION
        self._stamp = stamp_of(state.lineage, state.version)

    def _forgery(self) -> RemoteProtocolError | None:
        if not self.history.models.contradict(self._commits.state):
            return None
        return RemoteProtocolError(
            f"the leader {self._leader_name} has other weights for a result than this member was given, so a sum "
            "could show its update; if sites have restored backups, start this one again, and otherwise "
            "check the code on that host, and begin a new run with another name in run="
        )

    def _loss(self, call: GroupCall) -> Outcome | None:
        """The end of a call whose value can enter no further sum, since a leader may have unmasked one with it."""
        state = self._commits.state
        if (loss := state.loss_of(call.sessions)) is not None:
            return InvalidTree(plain(loss.reason)) if loss.is_invalid else _lost(state.step, plain(loss.reason))
        is_being_revealed = self._pledges.revealed_step == state.sums
        if call.given_at is None or is_being_revealed or not self._pledges.is_spent(call.basis, state.sums):
            return None
        result = state.results.get(call.id.key)
        if result is not None and result.version > call.given_at:
            return self.history.stored(call, state)
        return _lost(state.step, "members that are missing may have unmasked it")

    def _kept(self, call: GroupCall) -> StepResult | None:
        """The result from before a restart, if a new sum would take the step for which the round's update is masked."""
        state = self._commits.state
        if call.id.is_in_round and not call.sessions and self._pledges.is_begun(state.sums):
            return self.history.repeated(call.id, state)
        return None

    def _note_state(self) -> None:
        """Keep what a late call needs of a new state, and tell the user if it was made without this member."""
        state = self._commits.state
        if state.version == self._noted or self._consensus.committed is None or not self._commits.is_current:
            return
        self.history.keep_own_round(state, self.position)
        self._misses.look(self._standing, self._open_call)
        self._noted = state.version

    @property
    def _standing(self) -> ScriptStanding:
        state = self._commits.state
        has_left_loop = state.tally is not None and self.position.stage > state.tally.stage
        if self.steps.is_leaving or has_left_loop or self.is_absent:
            return "staying out"
        if not self._has_entered:
            return "starting"
        if not self._has_called or (state.has_loops and self.position.round == NO_ROUND):
            return "joining"
        return "taking part"

    def give_up_call(self, shortage: Shortage = "left") -> None:
        """End the open call, because too few members are there for it."""
        if (call := self._open_call) is None:
            return
        call.shortage = shortage
        common = self._commits.state.common(call.id.position.stage)
        if call.has_ended and common is not None:
            self._end(call, common)
        else:
            self._end(call, self.history.too_few(call, self._commits.state))

    def _end(self, call: GroupCall, outcome: Outcome) -> None:
        call.outcome = outcome
        if call.id.operation != "finish":
            self.timer.begin_work()
        self.seen_version = self._commits.state.newest_version
        self._node.notify_change()

    @property
    def _phase(self) -> Phase:
        state = self._commits.state
        if (call := self._open_call) is not None:
            return self.history.phase(call, state)
        if self.steps.is_leaving or self.has_made_last_call:
            return "leaving"
        if not self._has_called and not self.is_absent:
            if not self._has_entered:
                return "catching up"
            if self.history.entered == state.newest_version:
                return "working" if self.position.is_in_loop else "catching up"
        is_waited_for = self._call is not None or (self.seen_version == state.newest_version and not self.is_absent)
        return "working" if is_waited_for else "away"

    @property
    def _status(self) -> CallStatus:
        state = self._commits.state
        history = self.history
        has_newest = self._call is not None and self._call.outcome is state.newest  # its program is about to get it
        follows = history.follows(state) or (has_newest and state.newest_version > history.entered)
        if (call := self._open_call) is None:
            return CallStatus(self._phase, state.version, self.position, follows)
        return CallStatus(
            self._phase,
            state.version,
            self.position,
            follows,
            call=call.id,
            ticket=call.ticket,
            is_unseen=history.is_unseen(call.id, state),
            is_ambiguous=call.is_ambiguous,
            has_jumped=history.has_jumped(call.id),
            has_ended=call.has_ended,
            has_abandoned=call.has_abandoned,
            has_given=call.id in self._given_starts,
            widened=call.widened if history.may_widen(call, state) else None,
            verdict=call.verdict,
            unnamed_before=self.round_calls.unnamed_before,
            gaps=self.round_calls.gaps,
        )

    # -- reports -----------------------------------------------------------------------------------------------------

    async def report(self) -> None:
        """Keep the leader informed, until this is cancelled."""
        try:
            while True:
                looked = self._node.changes
                await self._commits.catch_up(self._node)
                self.departures.look()
                self.settle()
                await self._let_short_work_end()
                await self._report_news()
                await self._node.change(looked)
        finally:
            self._leave()

    async def _let_short_work_end(self) -> None:
        """Only one report is under way at a time, so that of short work would hold up the report of the next call.

        A member that has missed the newest result reports at once, since the leader does not wait for it until then.
        """
        newest = self._commits.state.newest
        is_awaited = self._has_called and newest is not None and self._node.seat in newest.seats
        seconds = _SHORT_WORK_SECONDS - self.timer.seconds(is_calling=False)
        if is_awaited and seconds > 0:
            await wait_while(self._node, lambda: self._phase == "working", seconds)

    async def _report_news(self) -> None:
        lead = self._consensus.leadership
        leader = None if lead is None else self._peer_at(lead.seat)
        if lead is None or leader is None:
            self._reported = None
            return
        status = self._status
        news = (lead, leader.active, status, self._commits.state.stamp_name, self.timer.timings, self.fewest)
        if self._reported != news:
            self._reported = news
            await self._tell(leader, self._report_of(status, lead.term))

    def _peer_at(self, seat: int) -> Peer | None:
        return self.steps.maker.own if seat == self._node.seat else self._node.at(seat)

    def _report_of(self, status: CallStatus, term: int) -> ReportStatus:
        report = ReportStatus(
            term,
            status,
            layout=np.empty(0, np.uint8),
            fewest=self.fewest,
            sessions=[],
            revealed=self._pledges.revealed_session,
            revealed_step=self._pledges.revealed_step,
            seconds=self.timer.seconds(is_calling=self._open_call is not None),
            timings=self.timer.timings,
            worked_seconds=self.timer.worked_seconds,
            pace=self.timer.summary,
            patience=self.steps.sent_patience,
            stamp=self._commits.state.stamp_name,
        )
        if (call := self._open_call) is None:
            return report
        if call.id.key not in self._commits.state.results:
            report = replace(report, layout=call.layout.encoded)
        return replace(report, sessions=call.sessions, terms=call.terms, finish=call.finish, origin=call.origin)

    async def _tell(self, leader: Peer, report: ReportStatus) -> None:
        try:
            noted = await (self.steps.note(report, leader) if leader is self.steps.maker.own else leader.ask(report))
        except (LinkError, RemoteError):
            await asyncio.sleep(_RETRY_SECONDS)
            self._report_again()
            return
        self.steps.hear_patience(noted.patience)
        if noted.stamp is not None and is_replaced(self._commits.state.lineage, Stamp(noted.version, noted.stamp)):
            return  # the program must not begin with a model of another past; the longer past replaces the other one
        if not self._is_noted and leader is not self.steps.maker.own and noted.version <= report.status.version:
            self._is_noted = True
            self._node.notify_change()

    def _report_again(self) -> None:
        self._reported = None
        self._node.notify_change()

    @AskLoop.handler
    async def tell_of_loop(self, request: AskLoop, peer: Peer) -> LoopAnswer:
        await self._consensus.asker(peer)
        await wait_while(self._node, lambda: self.position.stage == request.stage, _BREAK_SECONDS)
        return LoopAnswer(self.position.stage == request.stage or self.history.shortage is not None)

    # -- requests of the leader --------------------------------------------------------------------------------------

    @EndCall.handler
    async def end_call(self, request: EndCall, peer: Peer) -> StateVersion:
        if (call := await self._named_call(peer, request.ticket)) is not None:
            match request.reason:
                case "passed":
                    self._end(call, self.history.stored(call, self._commits.state))
                case "too few":
                    self.give_up_call(request.shortage)
                case "ambiguous":
                    self._end(call, ambiguous(call.id))
                case "needed" if call.is_withdrawn:
                    self._end(call, _needed(call))
        return StateVersion(self._commits.state.version)

    @JudgeCall.handler
    async def hear_verdict(self, request: JudgeCall, peer: Peer) -> StateVersion:
        if (call := await self._named_call(peer, request.ticket)) is not None:
            if request.verdict == "types":
                if self.history.may_widen(call, self._commits.state):
                    call.convert(widened(call.layout))
            elif call.id.is_in_round and (call.id.is_pooling or request.verdict == "others"):
                call.verdict = request.verdict
        return StateVersion(self._commits.state.version)

    @SitOut.handler
    async def leave_mean(self, request: SitOut, peer: Peer) -> StateVersion:
        call = await self._named_call(peer, request.ticket)
        if call is not None and call.id.skips_outliers and not self._commits.is_masked:
            self.sit_out(call, request.excess)
        return StateVersion(self._commits.state.version)

    @OutlierInMean.handler
    async def hear_of_outlier(self, news: OutlierInMean, peer: Peer) -> StateVersion:
        await self._consensus.obey(peer)
        before = self._commits.state.common(self.position.stage)
        if before is not None and not self._commits.is_masked:
            self.episodes.warn_of_mean(news.warning, self.position, before)
        return StateVersion(self._commits.state.version)

    @RunRound.handler
    async def run_round(self, request: RunRound, peer: Peer) -> StateVersion:
        call = await self._named_call(peer, request.ticket)
        state = self._commits.state
        common = None if call is None or call.id.operation != "join" else state.common(call.id.position.stage)
        if (
            call is not None
            and common is not None
            and request.round in (None, max(0, common.rounds - 1), common.rounds)
        ):
            call.next_round = request.round
            if request.round is not None:
                self.history.note_join(state)
            self._end(call, common)
        return StateVersion(state.version)

    @RefuseTree.handler
    async def refuse(self, request: RefuseTree, peer: Peer) -> StateVersion:
        if (call := await self._named_call(peer, request.ticket)) is not None:
            call.refused_for = request.call
            cause = f"this member calls {call.id}, and the others call {plain(str(request.call))}"
            has_same_name = call.id.name == request.call.name or call.id.operation == "round.average"
            if call.id.operation == request.call.operation and has_same_name:
                cause = call.layout.difference(TreeLayout.parse(request.layout))
                cause = cause or call.id.other_settings(request.call) or "this member has skipped a call"
            elif (call.id.operation, request.call.operation) == ("rounds", "buffers"):
                cause = TreeLayout(()).difference(TreeLayout.parse(request.layout))
            self._end(call, InvalidTree(f"{cause}; run the same program with the same model on each host"))
        return StateVersion(self._commits.state.version)

    @GiveUpSums.handler
    async def give_up(self, request: GiveUpSums, peer: Peer) -> StateVersion:
        await self._consensus.obey(peer)
        if not self._commits.is_masked and (call := self._open_call) is not None and call.ticket in request.sessions:
            self._end(call, InvalidTree(plain(request.reason[:MAX_REASON])))
        self._report_again()
        return StateVersion(self._commits.state.version)

    async def _named_call(self, peer: Peer, ticket: str) -> GroupCall | None:
        """The open call, if it has this ticket. The leader has dropped its report, so it gets another."""
        await self._consensus.obey(peer)
        self._report_again()
        self.settle()
        call = self._open_call
        return call if call is not None and call.ticket == ticket else None


def _needed(call: GroupCall) -> InvalidTree:
    cause = "its training began with a model that an outlier has spoilt; look at its last warning"
    if call.excess is not None:
        cause = own_excess_words(call.excess)
    return InvalidTree(
        f"this member must sit round {call.id.position.round + 1} out, but the others are too few for a mean: "
        f"{cause}, and start it again"
    )


def _lost(steps: int, reason: str) -> SumLost:
    return SumLost(
        f"step {steps + 1} is lost ({reason}); go on with new values, since the same ones could be subtracted"
    )
