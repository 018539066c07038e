"""A member's side of the steps. It tells the leader of its call, adds the value, and ends the call with a result.

A value is added only if its member has been given the latest result of the same kind. Otherwise it is stale, and the
call ends with a result that it is not part of. So the random model of a restarted member never enters a trained mean.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.errors import (
    AggregationAborted,
    InvalidTree,
    JournalError,
    LinkError,
    P2pflError,
    PolicyError,
    RemoteError,
    RequestOutdated,
    SessionsExceeded,
    SumLost,
)
from p2pfl.group.calls.call import CallVector, GroupCall
from p2pfl.group.calls.commits import Commits
from p2pfl.group.calls.results import StepResult
from p2pfl.group.calls.step_messages import (
    BeginSum,
    CallStatus,
    FetchTree,
    FirstTree,
    GiveUpSums,
    MemberKeys,
    PlainTree,
    RefuseTree,
    ReportStatus,
    StateVersion,
    TakeLatest,
)
from p2pfl.group.calls.steps import StepLeader
from p2pfl.group.held_sums import HoldingMember
from p2pfl.journal.journal import Journal
from p2pfl.node.deadlines import wait_while
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.masked.member import SessionPledge, signer_of
from p2pfl.sums.masked.messages import Reveal, Seeds
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.sliced import slicing
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.text import plain

__all__ = ["GroupCaller", "StepsMissed"]

_MEETING_SECONDS = 5.0  # to learn the round that has admitted a member of a list
_RETRY_SECONDS = 0.5
_MAX_SESSIONS = 16  # that a call remembers
_MISSES_TO_TELL = (4, 40, 400)  # fewer are usual for a member that returns
_MAX_QUOTED = 300  # characters of the leader's


@dataclass(frozen=True, slots=True)
class StepsMissed(Trouble):
    """The values of this member's last calls have not been added."""

    calls: int

    def __str__(self) -> str:
        return (
            f"WARNING: the group has made its steps without the last {self.calls} values of this member; check this "
            "host's link, its policy, and that nothing blocks its event loop"
        )


class GroupCaller(HoldingMember):
    """The role that has a member's one open call."""

    def __init__(
        self, node: Node, commits: Commits, journal: Journal | None, minimums: SiteMinimums, *, is_masked: bool
    ) -> None:
        super().__init__(Pledges(journal, minimums, is_endless=True, reads_given=False))
        self.steps = StepLeader(node, commits, self, is_masked=is_masked)
        self.step = 0
        """The number of sums that were committed when the last call ended."""
        self.is_absent = False
        """Whether the others are to go on without this member, until its next call."""
        self._node = node
        self._commits = commits
        commits.held_total = self.held_total
        self._consensus = commits.consensus
        self._minimums = replace(minimums, admits=self._admits, all_read=True)
        self._is_masked = is_masked
        self._call: GroupCall | None = None
        self._called_at = 0  # the version of the state when the last call began
        self._seen = 0  # the version of the state when the last call ended
        self._given: dict[str, int] = {}  # by kind, the version of the last result that a call has ended with
        self._reported: object = None  # the last status, with the leader and the link that it was sent to
        self._missed = 0  # calls in a row whose values were not added
        self._has_dominated = False
        self._answered = ""  # the last session for which this member has given out its shares
        self._is_noted = False  # by another node that led, and knew no later result

    @property
    def is_heard(self) -> bool:
        """Whether a leader has heard of this member, and knew no later result.

        A restarted founder takes itself for the leader, so its own word counts only once a member follows it.
        """
        return self._is_noted or (self.steps.is_followed and self._commits.is_current)

    # -- the call ----------------------------------------------------------------------------------------------------

    @contextmanager
    def calling(self, call: GroupCall) -> Iterator[None]:
        """Keep a call open. If it is cancelled, a value that is in a sum already stays there."""
        self._call = call
        self._called_at = self._commits.state.version
        self.is_absent = False
        self.settle()
        self._node.notify_change()
        try:
            yield
        finally:
            self._call = None
            self.is_absent = isinstance(call.outcome, InvalidTree | PolicyError | JournalError)
            self._has_dominated |= call.dominates
            self._node.notify_change()

    def hand_over(self, call: GroupCall, result: StepResult) -> None:
        """Note that the program has got the result of its call.

        The first tree does not move `step`. The means may be of another kind, which the program has yet to ask for.
        """
        self._given[call.kind] = result.version
        self._seen = call.ended_in.version
        if not result.is_start:
            self.step = call.ended_in.step
        if call.operation != "start_from":
            self._missed = 0 if self._node.seat in result.seats else self._missed + 1
            if self._missed in _MISSES_TO_TELL:
                self._node.emit(StepsMissed(self._missed))

    def settle(self) -> None:
        """End the open call, if there is a result for it that the program has not been given.

        An older one may be from before the program's place in its loop. The call then passes, in the hope that the
        next result is of its kind; that brings a program with several kinds of calls back into step.
        """
        state = self._commits.state
        pledge = self._pledge
        if pledge is not None and pledge.client.session.nonce == self._answered and pledge.round < state.step:
            self._leave()  # frees the masked sum, which no leader needs any more
        call = self._open_call
        if call is None or (result := state.results.get(call.kind)) is None:
            return
        is_missed = self._given.get(call.kind) != result.version
        is_recent = result.version > self._seen or result.version == state.version
        has_passed = state.version > self._called_at
        if call.operation == "start_from" or (is_missed and (is_recent or has_passed)):
            self._end(call, result)

    @property
    def _open_call(self) -> GroupCall | None:
        return self._call if self._call is not None and self._call.outcome is None else None

    def _end(self, call: GroupCall, outcome: StepResult | P2pflError) -> None:
        call.outcome = outcome
        call.ended_in = self._commits.state
        self._node.notify_change()

    @property
    def _status(self) -> CallStatus:
        state = self._commits.state
        if (call := self._open_call) is not None:
            latest = state.results.get(call.kind)
            is_fresh = latest is None or self._given.get(call.kind) == latest.version
            return CallStatus(
                "ready" if is_fresh else "passing", state.version, call.name, call.operation, call.layout.digest
            )
        is_waited_for = self._call is not None or (self._seen == state.version and not self.is_absent)
        return CallStatus("working" if is_waited_for else "away", state.version)

    # -- reports -----------------------------------------------------------------------------------------------------

    async def report(self) -> None:
        """Keep the leader informed, until this is cancelled."""
        try:
            while True:
                looked = self._node.changes
                await self._commits.catch_up(self._node)
                self.settle()
                await self._report_news()
                await self._node.change(looked)
        finally:
            self._leave()

    async def _report_news(self) -> None:
        lead = self._consensus.leadership
        leader = None if lead is None else self._peer_at(lead.seat)
        if lead is None or leader is None:
            self._reported = None
            return
        status = self._status
        if self._reported != (news := (lead, leader.active, status)):
            self._reported = news
            await self._tell(leader, self._report_of(status, lead.term))

    def _peer_at(self, seat: int) -> Peer | None:
        return self.steps.maker.own if seat == self._node.seat else self._node.at(seat)

    def _report_of(self, status: CallStatus, term: int) -> ReportStatus:
        call = self._open_call
        is_new = call is not None and call.kind not in self._commits.state.results
        layout = call.layout.encoded if call is not None and is_new else np.empty(0, np.uint8)
        fewest = self._minimums.min_cohort + (not self._minimums.counts_server)
        sessions = [] if call is None else call.sessions
        return ReportStatus(term, status, layout, fewest, sessions, self._pledges.revealed_session)

    async def _tell(self, leader: Peer, report: ReportStatus) -> None:
        try:
            noted = await (self.steps.note(report, leader) if leader is self.steps.maker.own else leader.ask(report))
        except (LinkError, RemoteError):
            await asyncio.sleep(_RETRY_SECONDS)
            self._report_again()
            return
        if not self._is_noted and leader is not self.steps.maker.own and noted.version <= report.status.version:
            self._is_noted = True
            self._node.notify_change()

    def _report_again(self) -> None:
        self._reported = None
        self._node.notify_change()

    # -- requests of the leader --------------------------------------------------------------------------------------

    async def obey(self, peer: Peer) -> None:
        await self._consensus.obey(peer)

    def _asked(self, peer: Peer, session: str) -> SessionPledge[Client]:
        """A session passes to the next leader as soon as this member follows it, and so before it reports to it."""
        if not self._consensus.is_leader(peer):
            raise RequestOutdated("another node leads now")
        self._pass_to(peer)
        return super()._asked(peer, session)

    async def _ready_call(self, peer: Peer, name: str) -> GroupCall | None:
        """The open call, if it has this name and its value is not stale. Raises a P2pflError unless the peer leads."""
        await self._consensus.obey(peer)
        call = self._open_call
        return call if call is not None and call.name == name and self._status.phase == "ready" else None

    @BeginSum.handler
    async def begin(self, request: BeginSum, peer: Peer) -> MemberKeys:
        call = await self._ready_call(peer, request.call)
        if call is None or call.operation == "start_from" or request.version != self._commits.state.version:
            return MemberKeys(b"", "")
        if self._pledges.is_used(call.name):  # the leader finishes that sum once it hears of it
            self._report_again()
            return MemberKeys(b"", "")
        try:
            self._renew(call.name)
        except SessionsExceeded as error:
            self._end(call, PolicyError(str(error)))
            return MemberKeys(b"", "")
        tree_sum = self._commits.begin_sum(request.session, call.kind, call.layout, is_mean=call.operation == "average")
        self.slicer = self._commits.slicer if tree_sum.encoding.words >= slicing.SLICED_FROM else None
        client = Client(tree_sum.session, signer_of(self._node), self._minimums)
        vector = CallVector(self._node, call, tree_sum, self._minimums, warns=not self._has_dominated)
        self._pledge = SessionPledge(client, vector, call.name, call.name, peer.id)
        call.sessions = [*call.sessions, request.session][-_MAX_SESSIONS:]
        return MemberKeys(client.advert.keys, client.advert.signature)

    @FetchTree.handler
    async def give(self, request: FetchTree, peer: Peer) -> PlainTree | FirstTree:
        call = await self._ready_call(peer, request.call)
        if call is None:
            raise AggregationAborted("that call has ended")
        if call.operation == "start_from":
            return FirstTree(call.addend.content)
        if self._is_masked:
            raise AggregationAborted("the leader asked for this member's value without a mask")
        return PlainTree(call.addend.content, call.addend.weight)

    @TakeLatest.handler
    async def take_latest(self, request: TakeLatest, peer: Peer) -> StateVersion:
        call = await self._named_call(peer, request.call)
        if call is not None and (latest := self._commits.state.results.get(call.kind)) is not None:
            self._end(call, latest)
        return StateVersion(self._commits.state.version)

    @RefuseTree.handler
    async def refuse(self, request: RefuseTree, peer: Peer) -> StateVersion:
        if (call := await self._named_call(peer, request.call)) is not None:
            difference = call.layout.difference(TreeLayout.parse(request.layout))
            cause = difference or f"this member calls {call.operation}, and the others call {request.operation}"
            self._end(call, InvalidTree(f"{cause}; run the same program with the same model on each host"))
        return StateVersion(self._commits.state.version)

    @GiveUpSums.handler
    async def give_up(self, request: GiveUpSums, peer: Peer) -> StateVersion:
        await self._consensus.obey(peer)
        if (call := self._open_call) is not None and not {call.name, *call.sessions}.isdisjoint(request.sessions):
            self._leave()
            cause = f"step {self.step + 1} is lost ({plain(request.reason[:_MAX_QUOTED])})"
            self._end(call, SumLost(f"{cause}; go on with new values, since the same ones could be subtracted"))
        self._report_again()
        return StateVersion(self._commits.state.version)

    async def _named_call(self, peer: Peer, name: str) -> GroupCall | None:
        """The open call, if it has this name. The leader has dropped its report, so it gets another."""
        await self._consensus.obey(peer)
        self._report_again()
        call = self._open_call
        return call if call is not None and call.name == name else None

    # -- within a session --------------------------------------------------------------------------------------------

    @Reveal.handler
    async def reveal(self, request: Reveal, peer: Peer) -> Seeds:
        seeds = await super().reveal(request, peer)
        self._answered = request.session
        if self._call is not None and self._pledges.is_used(self._call.name):
            self._call.spend()
        return seeds

    def _admits(self, peer_id: str) -> bool:
        return peer_id == self._node.id or (peer_id in self._consensus.seats and self._node.transport.admits(peer_id))

    async def _meet(self, node: Node, members: Sequence[str]) -> None:
        await wait_while(node, lambda: not all(map(self._admits, members)), _MEETING_SECONDS)

    @contextmanager
    def _watched(self, node: Node, round: int) -> Iterator[None]:
        """A member that cannot save its record would spoil every further session, so its call fails."""
        try:
            with super()._watched(node, round):
                yield
        except AggregationAborted as error:
            if isinstance(error.__cause__, JournalError) and (call := self._open_call) is not None:
                call.outcome = error.__cause__
            node.notify_change()
            raise
