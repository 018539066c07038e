"""The leader's side of the steps. It waits for the members' calls, has their values added, and commits the result.

A sum that fails before anything is revealed is tried again, with new keys. One that fails later is given up, and its
values enter no other sum: the difference of two sums could be one member's value.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import TypeVar

from p2pfl.errors import AggregationAborted, JournalError, P2pflError, RemoteProtocolError
from p2pfl.group.commits import Commits
from p2pfl.group.step_messages import (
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
    bytes_spec,
)
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.offload import offload
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import MaskingMember, signer_of
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.encoding import TreeAddend, TreeEncoding
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector
from p2pfl.wire.message import Message, Request

__all__ = ["StepFailed", "StepLeader", "StepRetried"]

ReplyT = TypeVar("ReplyT", bound=Message)
_FEWEST_MASKED = 3
_NONCE_BYTES = 16
_FIRST_PAUSE_SECONDS = 0.25
_MAX_PAUSE_SECONDS = 8.0
_MAX_LOST = 64  # sessions that are remembered, for members that have been cut off since
_LEADER_LOST = "the leader was lost"


@dataclass(frozen=True, slots=True)
class StepRetried(Event):
    """A sum has failed before anything was revealed, and is tried again. Steps count from 1."""

    step: int
    reason: str

    def __str__(self) -> str:
        return f"step {self.step} is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class StepFailed(Trouble):
    """A step keeps failing, or its leader cannot save it. Steps count from 1."""

    step: int
    reason: str

    def __str__(self) -> str:
        return f"WARNING: step {self.step} has failed, and is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class _Step:
    """The calls that go into one step."""

    status: CallStatus  # of one of them
    layout: TreeLayout
    calls: dict[Peer, str]  # by seat


@dataclass(frozen=True, slots=True)
class _Outcome:
    content: Vector
    seats: tuple[int, ...]
    recipe: Recipe | None = None


class StepLeader:
    """The role that makes the steps while its node leads."""

    def __init__(self, node: Node, commits: Commits, member: MaskingMember, *, is_masked: bool) -> None:
        """`member`: that of this node, which is asked like any other."""
        self.own = Peer(node, node.id)
        """Stands for this node among the members."""
        self.is_busy = False
        """Whether a step is under way."""
        self.holds_back: Callable[[], str] | None = None
        """Says what the next step has to wait for, besides the calls; empty if nothing."""
        self._node = node
        self._commits = commits
        self._consensus = commits.consensus
        self._member = member
        self._is_masked = is_masked
        self._slicing = slicing.Slicing(commits.slicer)
        self._reports: dict[str, ReportStatus] = {}  # by id
        self._lost: deque[str] = deque(maxlen=_MAX_LOST)
        self._why_lost = _LEADER_LOST
        self._last_failure = ""  # of a member
        self._pause = 0.0

    @property
    def is_followed(self) -> bool:
        """Whether this node leads, and another member has reported to it in this term, unless there is none."""
        lead = self._consensus.leadership
        if lead is None or not self._consensus.leads:
            return False
        others = self._consensus.seats.keys() - {self._node.id}
        return not others or any(peer in others and each.term == lead.term for peer, each in self._reports.items())

    @ReportStatus.handler
    async def note(self, report: ReportStatus, peer: Peer) -> StateVersion:
        await self._consensus.asker(peer)
        self._reports[peer.id] = report
        self._node.notify_change()
        return StateVersion(self._commits.state.version)

    async def lead(self) -> None:
        """Lead whenever this node is elected, until this is cancelled."""
        while True:
            term = await self._consensus.elected(self._node)
            try:
                await self._consensus.while_leading(self._node, self._lead_term(term))
            except JournalError as error:  # a leader must be able to save what it proposes
                self._node.emit(StepFailed(self._commits.state.step + 1, str(error)))
                self._consensus.resign()

    async def _lead_term(self, term: int) -> None:
        node = self._node
        if (pending := self._consensus.pending) is not None:
            await self._consensus.certify(node, replace(pending, term=term, signatures={}))
        while True:
            looked = node.changes
            await self._commits.catch_up(node)
            if not self._commits.is_current:
                raise JournalError("no linked node has the state of the last step")
            if self._consensus.has_changes:
                await self._commits.propose(node, self._commits.state)
            elif awaited := await self._go_on(term):
                with node.waiting(awaited):
                    await node.change(looked)

    # -- choosing a step ---------------------------------------------------------------------------------------------

    async def _go_on(self, term: int) -> str:
        """Do the next thing. If there is none, say what is waited for."""
        linked = (self.own, *self._consensus.members())
        members = sorted((peer for peer in linked if peer.id in self._consensus.seats), key=self._seat_of)
        self._reports = {peer: report for peer, report in self._reports.items() if report.term >= term}
        version = self._commits.state.version
        known = {peer: self._reports[peer.id] for peer in members if peer.id in self._reports}
        reports = {peer: each for peer, each in known.items() if (each.term, each.status.version) == (term, version)}
        if await self._give_up_lost(reports):
            return ""
        if working := [peer for peer in members if peer not in reports or reports[peer].status.phase == "working"]:
            return f"{', '.join(peer.name for peer in working)} to call the group"
        calls = {peer: report for peer, report in reports.items() if report.status.call}
        if not calls:
            return "a member to call the group"
        if self.holds_back is not None and (awaited := self.holds_back()):
            return awaited
        return await self._serve(calls)

    def _seat_of(self, member: Peer) -> int:
        """The committed seat. A member that restarts claims none for a moment."""
        return self._consensus.seats[member.id]

    async def _give_up_lost(self, reports: Mapping[Peer, ReportStatus]) -> bool:
        """End the calls whose values were in a sum that was not committed, though its masks had begun to come off."""
        revealed = {*self._lost, *(report.revealed for report in reports.values())}
        spent = {peer: sorted(revealed.intersection(report.sessions)) for peer, report in reports.items()}
        requests = {peer: GiveUpSums(sessions, self._why_lost) for peer, sessions in spent.items() if sessions}
        self._lost.extend({session for sessions in spent.values() for session in sessions}.difference(self._lost))
        return await self._dismiss(requests)

    async def _serve(self, calls: Mapping[Peer, ReportStatus]) -> str:
        """Make a step of the most common call. A call of another kind waits for its own step, if the group has any."""
        results = self._commits.state.results
        counts = Counter((report.status.operation, report.status.layout) for report in calls.values())

        def support(report: ReportStatus) -> tuple[int, bool]:
            return counts[report.status.operation, report.status.layout], report.status.kind in results

        first = max(calls, key=lambda peer: support(calls[peer]))
        status = calls[first].status
        try:
            layout = self._layout_of(calls[first])
        except RemoteProtocolError as error:
            first.strike(str(error))
            del self._reports[first.id]
            return ""
        others = {peer: each.status for peer, each in calls.items() if each.status.kind != status.kind}
        encoded = layout.encoded
        unknown = (peer for peer in others if others[peer].kind not in results)
        if await self._dismiss({peer: RefuseTree(others[peer].call, status.operation, encoded) for peer in unknown}):
            return ""
        alike = {
            peer: each
            for peer, each in calls.items()
            if peer not in others and each.status.operation == status.operation
        }
        if chosen := self._willing(
            status, {peer: each for peer, each in alike.items() if each.status.phase == "ready"}
        ):
            await self._make(_Step(status, layout, {peer: alike[peer].status.call for peer in chosen}))
            return ""
        passing = (peer for peer in calls if calls[peer].status.phase == "passing")
        if await self._dismiss({peer: TakeLatest(calls[peer].status.call) for peer in passing}):
            return ""
        fewest = max(each.fewest for each in alike.values())
        return f"more members: {len(alike)} call {status.operation}, and a masked sum needs {fewest}"

    def _layout_of(self, report: ReportStatus) -> TreeLayout:
        known = self._commits.state.results.get(report.status.kind)
        layout = TreeLayout.parse(report.layout if known is None else known.layout)
        if layout.digest != report.status.layout:
            raise RemoteProtocolError("the layout of its tree differs from the one that it names")
        return layout

    def _willing(self, status: CallStatus, ready: Mapping[Peer, ReportStatus]) -> list[Peer]:
        """The members of the step, by seat: as many as accept a sum of that size. A start takes the lowest seat."""
        if status.operation == "start_from":
            return list(ready)[:1]
        if not self._is_masked:
            return list(ready)
        willing = sorted(ready, key=lambda peer: ready[peer].fewest)[:MOST_MEMBERS]
        while willing and max(ready[willing[-1]].fewest, _FEWEST_MASKED) > len(willing):
            willing.pop()
        return sorted(willing, key=self._seat_of)

    async def _dismiss(self, requests: Mapping[Peer, Request[StateVersion]]) -> bool:
        """End some calls. Their members then report again. Returns whether there were any."""

        async def take(peer: Peer, noted: StateVersion) -> None:
            pass

        for peer in requests:
            self._reports.pop(peer.id, None)
        await self._ask(requests, take)
        return bool(requests)

    # -- making a step -----------------------------------------------------------------------------------------------

    async def _make(self, step: _Step) -> None:
        state = self._commits.state
        is_start = step.status.operation == "start_from"
        self.is_busy = True
        self._last_failure = ""
        try:
            outcome = await (self._masked(step) if self._is_masked and not is_start else self._plain(step))
            after = state.after(step.status.kind, step.layout, outcome.content, outcome.seats, steps=int(not is_start))
            await self._commits.propose(self._node, after, outcome.recipe)
        except (AggregationAborted, RemoteProtocolError) as error:
            await self._retry(state.step + 1, f"{error}{self._last_failure}")
        else:
            self._pause = 0.0
        finally:
            self.is_busy = False
            self._node.notify_change()

    async def _retry(self, step: int, reason: str) -> None:
        self._pause = min(2 * self._pause or _FIRST_PAUSE_SECONDS, _MAX_PAUSE_SECONDS)
        self._node.emit(StepRetried(step, reason) if self._pause < _MAX_PAUSE_SECONDS else StepFailed(step, reason))
        await asyncio.sleep(self._pause)

    async def _masked(self, step: _Step) -> _Outcome:
        node = self._node
        signer = signer_of(node)
        nonce = signer.draw(_NONCE_BYTES).hex()
        is_mean = step.status.operation == "average"
        tree_sum = self._commits.begin_sum(nonce, step.status.kind, step.layout, is_mean=is_mean)
        words = tree_sum.encoding.words
        aggregator = Aggregator(tree_sum.session, words, signer.verifies)
        session = MaskedSum(node, aggregator, step.calls, self._ask)
        if words >= slicing.SLICED_FROM:
            session.slicing = self._slicing

        async def take(peer: Peer, keys: MemberKeys) -> None:
            if not keys.keys:
                raise AggregationAborted("its call has ended")
            aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))

        await self._ask({peer: BeginSum(nonce, call, step.status.version) for peer, call in step.calls.items()}, take)
        try:
            content = await tree_sum.result(await session.total(), aggregator.roster.ranges)
        except (AggregationAborted, RemoteProtocolError) as error:
            if session.is_revealing:
                self._lost.append(nonce)
                self._why_lost = str(error)
                await self._dismiss(dict.fromkeys(step.calls, GiveUpSums([nonce], str(error))))
            raise
        return _Outcome(content, tuple(sorted(map(self._seat_of, session.of(aggregator.survivors)))), session.recipe)

    async def _plain(self, step: _Step) -> _Outcome:
        addends: dict[int, TreeAddend] = {}

        async def take(peer: Peer, tree: PlainTree | FirstTree) -> None:
            addend = TreeAddend(tree.content, tree.weight if isinstance(tree, PlainTree) else 1.0)
            if len(addend.content) != step.layout.nbytes or not 0 < addend.weight < math.inf:
                raise RemoteProtocolError("its tree does not fit the layout, or its weight is not positive")
            addends[self._seat_of(peer)] = addend

        self._node.expect(bytes_spec(step.layout.nbytes))
        await self._ask({peer: FetchTree(call) for peer, call in step.calls.items()}, take)
        seats = tuple(sorted(addends))
        if not seats:
            raise AggregationAborted("no member has sent its value")
        if step.status.operation == "start_from":
            return _Outcome(addends[seats[0]].content.copy(), seats)
        encoding = TreeEncoding(step.layout, step.status.operation == "average", has_base=False)
        try:
            content = await offload(step.layout.nbytes, encoding.plain_result, [addends[seat] for seat in seats])
        except AggregationAborted as error:  # it would fail again
            await self._dismiss({peer: GiveUpSums([call], str(error)) for peer, call in step.calls.items()})
            raise
        return _Outcome(content, seats)

    async def _ask(
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> None:
        """See AskMembers. A member is waited for as long as it is linked."""
        others = {peer: request for peer, request in requests.items() if peer is not self.own}

        async def use(peer: Peer, reply: Awaitable[ReplyT] | ReplyT) -> None:
            try:
                await take(peer, await reply if isinstance(reply, Awaitable) else reply)
            except (P2pflError, ValueError) as error:
                self._last_failure = f" ({peer.name}: {error})"

        async with Replies(self._node, others) as replies:
            if self.own in requests:
                await use(self.own, self._member.answer(requests[self.own], self.own))
            async for peer, reply in replies:
                await use(peer, reply)
        for peer, error in replies.failed.items():
            self._last_failure = f" ({peer.name}: {error})"
