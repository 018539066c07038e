"""A member's copy of the results that its group has committed."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pfl.errors import JournalError, P2pflError
from p2pfl.group.agreement.driver import ConsensusDriver
from p2pfl.group.agreement.replica import HeldState, Replica, RoundStep, Snapshot, saved_snapshot
from p2pfl.group.agreement.voter import VOTE, Voter
from p2pfl.group.calls.byte_arrays import ByteArrays
from p2pfl.group.calls.identity import CallId
from p2pfl.group.calls.results import GroupState, StepResult, velocity_name
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.offload import offload, on_thread_if
from p2pfl.sums.encoding import Words, WordSource
from p2pfl.sums.secagg import AggregationSession, SessionTerms
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.thresholds import Resilience
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector

__all__ = ["FOUNDER", "Commits", "TreeSum", "outer_step", "stored_state"]

FOUNDER = 0
"""The seat of the founder, who is the only voter of the first round."""
_RESILIENCE = Resilience(adversaries=0.05, dropouts=0.1, active=False)  # the defaults of a course
_LONG = 1 << 18  # words of a sum that is worked on in a thread


@dataclass(frozen=True, slots=True)
class TreeSum:
    """One masked sum of trees, as all of its members know it."""

    call: CallId
    session: AggregationSession
    encoding: TreeEncoding
    base: Vector | None

    @property
    def is_long(self) -> bool:
        """Whether work on it would hold up the event loop."""
        return self.encoding.words >= _LONG

    async def result(self, total: WordSource, ranges: bytes) -> Vector:
        """The flat tree for the total without masks; see `TreeEncoding.result`."""
        return await on_thread_if(self.is_long, self.encoding.result, total, self.base, self.encoding.ranges(ranges))


class Commits:
    """Follows the consensus, and proposes for the leader. It is the keeper of its replica."""

    most_bytes = math.inf  # a newcomer does not know the trees yet; the node refuses what does not fit into memory

    def __init__(self, run: str, seat: int, journal: Journal | None, first: GroupState) -> None:
        """`first`: the state before the run's first round. Raises JournalError if the saved vote is damaged."""
        self.run_name = run
        self.state = first
        self.held_total: Callable[[str, int], Words | None] = lambda session, size: None
        """See HoldingMember.held_total."""
        self._journal = journal
        self._sum: TreeSum | None = None
        snapshot = Snapshot.of(ByteArrays(), first.held())
        self._hash = snapshot.manifest.hash
        self.replica = Replica(journal, ByteArrays(), self)
        self.consensus = ConsensusDriver(
            run, seat, [FOUNDER], self._keep_vote, self.replica.hold, self._vote(), is_open=True, journal=journal
        )
        self.slicer = Slicer(self.consensus, 0, "u32", deadline_seconds=0)
        if self.consensus.committed is None:
            self.replica.add(snapshot)

    def _vote(self) -> HeldState | None:
        try:
            return None if self._journal is None else self._journal.intact(VOTE)
        except JournalError as error:
            raise JournalError(
                f"folder has a damaged vote ({error}); delete the folder, and this host joins as a new member"
            ) from error

    async def _keep_vote(self, vote: Mapping[str, int | str]) -> None:
        if self._journal is not None:
            await self._journal.keep(VOTE, vote)

    @property
    def is_current(self) -> bool:
        """Whether `state` is that of the last round that is known to be committed."""
        committed = self.consensus.committed
        return committed is None or committed.state == self._hash

    async def catch_up(self, node: Node) -> None:
        """Adopt the last committed round. If its saved state is damaged, any member gives it again."""
        node.members.reserve({seat: holder for holder, seat in self.consensus.seats.items()})
        for peer in (None, *self.consensus.members()):
            if self.is_current or (committed := self.consensus.committed) is None:
                return
            with suppress(P2pflError):
                snapshot = await self.replica.obtain(committed.state, peer)
                if committed is self.consensus.committed:
                    self.state = GroupState.of(snapshot.state)
                    self._hash = committed.state
                    self._sum = None  # it has the result before this one
                    self.replica.settle(is_anyone_behind=not self._have_all_added)
                    if snapshot.step is not None and snapshot.step.recipe is not None:
                        self.slicer.forget(snapshot.step.recipe.slices)
                    node.notify_change()

    @property
    def _have_all_added(self) -> bool:
        """Whether each member is in the newest result, and so has had the state before it."""
        newest = self.state.newest
        return newest is not None and set(self.consensus.seats.values()) <= set(newest.seats)

    def begin_sum(self, nonce: str, call: CallId, layout: TreeLayout) -> TreeSum:
        """Prepare a session for the next step. Its masks depend on the present state, so all must have the same."""
        latest = self.state.results.get(call.key) if call.is_mean else None
        encoding = TreeEncoding(layout, call.is_mean, has_base=latest is not None)
        terms = SessionTerms(encoding, _RESILIENCE, MOST_MEMBERS, most_examples=0, schema=call.key)
        session = AggregationSession(self.run_name, self.state.step, nonce, self._hash, terms)
        self._sum = TreeSum(call, session, encoding, None if latest is None else latest.content)
        self.slicer.size = encoding.words
        return self._sum

    async def propose(self, node: Node, state: GroupState, recipe: Recipe | None = None) -> None:
        """Let a quorum commit a state, with the changes of members that are due. Raises Deposed and JournalError.

        `recipe`: lets the members make the newest result themselves, so that they need not fetch it from the leader.
        """
        held = state.held()
        snapshot = await self.replica.snapshot(held, held["params"])
        if recipe is not None and snapshot.mean is not None and state.newest is not None:
            count = len(state.newest.seats)
            step = RoundStep(self._hash, self.state.step, snapshot.mean, count, 0, count, recipe=recipe)
            snapshot = replace(snapshot, step=step)
        self.replica.offer(node, snapshot)
        await self.consensus.propose(node, snapshot.manifest.tensors["params"].hash, snapshot.manifest.hash)
        await self.catch_up(node)

    # -- for the replica; see Keeper ---------------------------------------------------------------------------------

    def hash_in(self, certificate: Certificate) -> str:
        return certificate.state

    def check(self, state: HeldState) -> None:
        GroupState.of(state)

    async def replay(self, base: HeldState, step: RoundStep, peer: Peer) -> tuple[HeldState, Vector | None]:
        """Make the result from its masked sum. A member that was not in the sum has to fetch it."""
        recipe = step.recipe
        last = self._sum
        if recipe is None or last is None or last.session.nonce != recipe.nonce:
            return {}, None
        if recipe.slices:
            total: Words | list[int] | None = await self.slicer.whole(peer.node, recipe.slices)
        else:
            total = self.held_total(recipe.nonce, last.encoding.words)
        if total is None or isinstance(total, list):
            return {}, None
        content = await last.result(recipe.unmasked(total, last.session.terms.schema), recipe.ranges)
        velocity = await outer_step(GroupState.of(base).results.get(last.call.key), content)
        if velocity is None:
            return {"params": content}, content
        return {"params": content, velocity_name(last.call.key): velocity}, content


async def outer_step(before: StepResult | None, mean: Vector) -> Vector | None:
    """Give a round's mean the momentum of its loop, in place. Returns the next velocity; None without a momentum."""
    momentum = None if before is None else before.momentum
    if before is None or momentum is None:
        return None
    return await offload(len(mean), momentum.step, mean, before.content, before.velocity)


def stored_state(journal: Journal) -> GroupState | None:
    """The last committed state in the journal of a run; None if there is none. Raises JournalError."""
    vote = journal.intact(VOTE)
    committed = None if vote is None else Voter.restored(journal.run, vote).committed
    if committed is None:
        return None
    snapshot = saved_snapshot(journal, ByteArrays(), committed.state)
    if snapshot is None:
        raise JournalError("folder has lost the last state of its run; delete it, so that another host gives that")
    return GroupState.of(snapshot.state)
