"""A member's copy of the results that its group has committed.

The consensus agrees only on the hash of a state, and the replica stores states and moves them between members.
`Commits` joins the two for a group. A new state passes through it in this order:

1. The leader offers it to the members, and puts its hash to the vote (`propose`).
2. Each member of a masked sum makes the result itself, from the total that it holds (`replay`).
3. Witnesses and voters check that the state follows from the committed one (`wrong_in`), and sign.
4. Once a quorum has signed, each member adopts the state (`catch_up`). Only then does `Commits.state` change.

A *round* is here one of the consensus, so one certificate. That may be a step, a lost sum, the end of a loop, or only a
change of members.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.held_sums import HeldTotal, SumResult
from p2pfl.consensus.replica import (
    Derivation,
    HeldState,
    ProposedState,
    Replay,
    Replica,
    RoundStep,
    Snapshot,
    saved_snapshot,
)
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.errors import AggregationAborted, JournalError, P2pflError, RemoteProtocolError
from p2pfl.formats.group_states import as_proposed, is_beyond_checks
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.link.base import random_name
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.lineage import STAMP_BYTES, Lineage, Stamp, extended
from p2pfl.peer_protocol.calls.results import GroupState, StepResult, velocity_name
from p2pfl.peer_protocol.calls.succession import has_nan, new_result, successor, wrong_in_facts
from p2pfl.peer_protocol.calls.tree_sum import RESILIENCE, TreeSum
from p2pfl.sums.encoding import Words
from p2pfl.sums.secagg import AggregationSession, SessionTerms
from p2pfl.sums.sliced.pieces import PieceSlicer
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.layout import TreeLayout, named_statistics
from p2pfl.system.offload import offload

__all__ = ["FOUNDER", "Commits", "loss_of_state", "stored_state"]

FOUNDER = 0
"""The seat of the founder, who is the only voter of the first round."""
_DIRECT_BYTES = 1 << 19  # at 40 Mbit/s, a leader sends them as quickly as a spread request makes two hops of 50 ms


class SumHolder(Protocol):
    """The role that takes part in masked sums on this node; see GroupCaller."""

    has_handed_over: bool

    @property
    def holds_sum(self) -> bool: ...

    @property
    def revealed_call(self) -> CallId | None: ...

    def held_total(self, recipe: Recipe, numel: int) -> HeldTotal | None: ...

    def decoding(self, session: str) -> asyncio.Task[SumResult] | None: ...

    def replace_sum(self, session: str, decoding: asyncio.Task[SumResult]) -> None: ...


class Commits:
    """Follows the consensus, and proposes for the leader. It is the keeper of its replica."""

    most_bytes = math.inf  # a newcomer does not know the trees yet; the node refuses what does not fit into memory

    def __init__(self, run: str, seat: int, journal: Journal | None, first: GroupState, *, is_masked: bool) -> None:
        """`first`: the state before the run's first round. Raises JournalError if the saved vote is damaged."""
        self.run_name = run
        self.holder: SumHolder | None = None
        """This node's member of masked sums. It needs this object, and so sets this field later."""
        self.is_masked = is_masked
        self.on_new_state: Callable[[], None] = lambda: None
        self._journal = journal
        self._own_stamp: Stamp | None = None  # the last one that this process has drawn
        self._sum: TreeSum | None = None  # the last session that this member has prepared for the present state
        self._weighed = (0, 0.0)  # the version of the last result that this member has decoded, and its total weight
        snapshot = Snapshot.of(ByteArrays(), first.held())
        self.state = first.with_digests(snapshot.manifest)
        self._hash = snapshot.manifest.hash  # the hash of `state`
        vote = None if journal is None else journal.intact(VOTE)
        self.replica = Replica(journal, ByteArrays(), self, _models_in(run, vote))
        self.consensus = ConsensusDriver(
            run, seat, [FOUNDER], self._keep_vote, self.replica.hold, vote, is_open=True, journal=journal
        )
        # A script waits for each of its many small calls, so a round trip counts for more than the leader's traffic.
        self.consensus.spreader.direct_bytes = _DIRECT_BYTES
        self.slicer = PieceSlicer(self.consensus)
        if self.consensus.committed is None:
            self.replica.add(snapshot)

    @property
    def lacks_state(self) -> bool:
        """Whether the state of the last committed round has to come from another member."""
        return self.consensus.committed is not None and self.consensus.committed.state not in self.replica

    def saved_state(self) -> GroupState:
        """The state from before a restart; the empty one if there is none.

        Raises JournalError if it cannot be decoded. No peer could mend that, since all have the same bytes.
        """
        if self._journal is None or self.consensus.committed is None or self.lacks_state:
            return GroupState()
        return _decoded(self.replica[self.consensus.committed.state], self._journal)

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
        # None stands for this node's own replica. That usually has the state, since a round is saved only after it.
        for peer in (None, *self.consensus.members()):
            committed = self.consensus.committed
            if committed is None or self.is_current:
                return
            with suppress(P2pflError):  # the next member is asked; if all fail, `is_current` stays false
                snapshot = await self.replica.obtain(committed.state, peer)
                with suppress(JournalError):  # the next vote reports the disk
                    await self.replica.save_if_lost(snapshot)
                # Another task may have adopted a later round during these waits, and the state must not go back.
                if committed is self.consensus.committed:
                    self._adopt(node, snapshot, committed.state)

    def _adopt(self, node: Node, snapshot: Snapshot, digest: str) -> None:
        """Make a committed state the present one, and free what only the way to it has needed."""
        self.state = GroupState.of(snapshot.state).with_digests(snapshot.manifest)
        self._hash = digest
        self._sum = None  # its base would keep the result before this one in memory
        self.replica.settle(is_anyone_behind=not self._have_all_added)
        if snapshot.step is not None and snapshot.step.recipe is not None:
            self.slicer.forget(snapshot.step.recipe.slices)
        self.on_new_state()
        node.notify_change()  # `GroupCaller.report` then ends the open call, if this state has its result

    @property
    def _have_all_added(self) -> bool:
        """Whether each member is in the newest result, and so has had the state before it."""
        newest = self.state.newest
        return newest is not None and set(self.consensus.seats.values()) <= set(newest.seats)

    def begin_sum(self, nonce: str, call: CallId, layout: TreeLayout) -> TreeSum:
        """Prepare a session for the next step. Its masks depend on the present state, so all must have the same."""
        # A mean is encoded as the difference from its last result, if there is one.
        latest = None
        if call.is_mean and call.is_step:
            latest = self.state.results.get(call.key)
        loop = None if latest is None else latest.loop
        statistics = named_statistics(layout) if loop is None else loop.terms.statistics
        encoding = TreeEncoding(
            layout,
            call.is_mean,
            has_base=latest is not None,
            bits=call.bits,
            statistics=statistics,
            fragment=self.state.fragment_in(call),
            finds_outliers=call.skips_outliers,
            is_model=loop is not None,
            is_pooled=call.is_pooling,
        ).planned()
        terms = SessionTerms(encoding, RESILIENCE, MOST_MEMBERS, most_examples=0, schema=call.key)
        session = AggregationSession(self.run_name, self.state.step, nonce, self._hash, terms)
        base = None if latest is None else latest.content
        self._sum = TreeSum(call, session, encoding, base)
        self.slicer.size = encoding.words
        return self._sum

    async def result(self, tree_sum: TreeSum, masked: Words, recipe: Recipe, state: GroupState) -> SumResult:
        """The result of a masked sum, for a recipe that is known to be right. It takes the memory of a large sum."""
        holder = self.holder
        assert holder is not None, "a sum has a member on this node"
        # A sum that came in pieces is freed while it is decoded, so that can be done only once. It is done in a task
        # that the holder keeps. Later callers get its result, and the cancellation of a caller must not stop it.
        decoding = holder.decoding(recipe.nonce)
        if decoding is None:
            total = recipe.unmasked(masked, tree_sum.session.terms.schema)
            vanishing = None
            if not holder.has_handed_over:  # otherwise a later leader has got these words, and they must stay
                vanishing = self.slicer.vanishing(masked, total)
            note_weight = partial(self._note_weight, state.version + 1)
            if vanishing is None:
                return await tree_sum.result(total, recipe.ranges, state, note_weight)
            decoding = self.consensus.node.spawn(tree_sum.result(vanishing, recipe.ranges, state, note_weight))
            decoding.add_done_callback(_retrieve_error)
            holder.replace_sum(recipe.nonce, decoding)
        return await asyncio.shield(decoding)

    def _note_weight(self, version: int, weight: float) -> None:
        self._weighed = version, weight

    def total_weight(self, mean: StepResult) -> float:
        """The total weight of the last masked mean; 0 unless this member has made the result itself."""
        version, weight = self._weighed
        return weight if version == mean.version else 0.0

    async def propose(self, node: Node, state: GroupState, recipe: Recipe | None = None) -> None:
        """Let a quorum commit a state, with the changes of members that are due. Raises Deposed and JournalError.

        `recipe`: that of a masked sum, from which its members make the newest result themselves. Raises
        TooFewWitnesses if too few of them are left.
        """
        held = replace(state, lineage=self._lineage_of(state.version, node)).held()
        snapshot = await self.replica.snapshot(held, held["params"])
        witnesses: dict[str, str] = {}
        if snapshot.manifest.hash == self._hash:  # only members change; one that is behind still needs the last step
            self.replica.offer(node, self.replica[self._hash])
        elif recipe is None or snapshot.mean is None or state.newest is None:
            self.replica.offer(node, snapshot)  # there is no masked sum to derive it from, so the members fetch it
        else:
            # The members derive the state from the recipe. Voters outside of the sum cannot, and rely on the signatures
            # of witnesses. These are part of the certificate, so they are collected before the vote.
            count = len(state.newest.seats)
            step = RoundStep(self._hash, self.state.step, snapshot.mean, count, 0, count, recipe=recipe)
            snapshot = replace(snapshot, step=step)
            self.replica.offer(node, snapshot)
            witnesses = await self.replica.witnesses(node, snapshot, self._hash, self.ids_in(state.newest))
        manifest = snapshot.manifest
        # `Consensus._commit` ends this wait, once a quorum has signed or this node no longer leads.
        await self.consensus.propose(node, manifest.tensors["params"].hash, manifest.hash, witnesses=witnesses)
        await self.catch_up(node)  # the leader adopts its own state like any member

    def _lineage_of(self, version: int, node: Node) -> Lineage:
        """The lineage for a state that this leader proposes. It gets a new stamp if the last one is another's."""
        lineage = self.state.lineage
        if version == self.state.version:  # only members change, so the state must keep its hash
            return lineage
        if self._own_stamp in lineage[-1:]:
            return lineage
        self._own_stamp = Stamp(version, int(random_name(node.transport, STAMP_BYTES), 16))
        return extended(lineage, self._own_stamp)

    def state_after(self, result: StepResult) -> GroupState:
        """The state to propose for a new result."""
        after = self.state.after(result).counting(result.call, self.ids_in(result))
        return replace(after, lineage=self.state.lineage)

    def is_superseded(self, digest: str) -> bool:
        """Whether the state with this hash is neither the committed one nor proposed."""
        voted = (each.state for each in (self.consensus.committed, self.consensus.endorsed) if each is not None)
        return digest not in (*voted, self.replica.offered)

    def is_in_step(self, peer_id: str) -> bool:
        """Whether a member is in the last sum. All are, until this run has made one since its last start."""
        newest = self.state.newest
        if newest is None or not newest.call.is_step or not newest.seats:
            return True
        return self.consensus.seats.get(peer_id) in newest.seats

    def ids_in(self, result: StepResult) -> set[str]:
        """The ids of the members whose values are in a result."""
        seats = set(result.seats)
        return {peer_id for peer_id, seat in self.consensus.seats.items() if seat in seats}

    # -- for the replica; see Keeper ---------------------------------------------------------------------------------

    def hash_in(self, certificate: Certificate) -> str:
        return certificate.state

    def check(self, state: HeldState) -> None:
        """Raise RemoteProtocolError unless this can be decoded as the state of a group."""
        GroupState.of(state)

    @property
    def holds_sum(self) -> bool:
        return self.holder is not None and self.holder.holds_sum

    async def replay(self, base: HeldState, step: RoundStep, peer: Peer) -> Replay:
        """Make the result from its masked sum. A member that does not hold the sum has to fetch the result."""
        recipe = step.recipe
        last = self._sum
        if recipe is None or last is None or self.holder is None or last.session.nonce != recipe.nonce:
            return Replay({})
        if (held := self.holder.held_total(recipe, last.encoding.layout.numel)) is None:
            return Replay({})
        # This member holds the very sum that the leader names. From here on, it refuses the state for any mismatch.
        if step.base != last.session.model:
            return Replay({}, derivation=Derivation(wrong=("the state before it",)))
        if held.wrong:
            return Replay({}, derivation=Derivation(wrong=tuple(held.wrong)))
        try:
            content, velocity = await self.result(last, held.words, recipe, GroupState.of(base))
        except AggregationAborted:
            return Replay({}, derivation=Derivation(wrong=("the result",)))
        state = {"params": content}
        if velocity is not None:
            state[velocity_name(last.call.key)] = velocity
        return Replay(state, content, Derivation(is_from_sum=True, members=held.members, purpose=last.call))

    async def wrong_in(self, proposed: ProposedState, certificate: Certificate | None) -> list[str]:
        """Words for the parts of a proposed state that do not follow from the committed one; empty if all do.

        `certificate`: the one that a voter is to sign; None for a witness, which is asked before there is one.
        """
        if proposed.base is None:  # only the founder votes on round 0
            return []
        manifest = proposed.snapshot.manifest
        base = proposed.base.manifest
        if manifest == base and certificate is not None:  # only the members change
            return []
        if is_beyond_checks(base.values, manifest.values):
            return []
        step = proposed.derivation.step
        if step is not None and step.base != base.hash:
            return ["the state before it"]
        before = GroupState.of(proposed.base.state)
        state = GroupState.of(proposed.snapshot.state)
        result = new_result(before, state)
        if result is not None:
            wrong = wrong_in_facts(before, result, self.run_name, manifest.tensors["params"].hash)
            if wrong:
                return wrong
        # The state is built anew from the one change that it claims. Any further change then shows in the manifest.
        held = self._honest_state(before, state, result).held()
        honest = await self.replica.snapshot(as_proposed(held, base.values, manifest.values))
        if honest.manifest != manifest:
            return ["the step or the stored results"]
        if result is not None:
            return await self._wrong_in_result(result, proposed, certificate)
        if certificate is None:  # a witness vouches for the result of a sum, and this state has none
            return ["the result"]
        return []

    def _honest_state(self, before: GroupState, claimed: GroupState, result: StepResult | None) -> GroupState:
        """The state that an honest leader proposes for the change that another state claims."""
        members = () if result is None else self.ids_in(result)
        honest = successor(before, claimed, members)
        # The name in a stamp is random, and so is taken from the leader. It may add one stamp, for a new version.
        is_stamped = bool(claimed.lineage) and claimed.lineage[-1].version == honest.version > before.version
        if is_stamped:
            return replace(honest, lineage=extended(before.lineage, claimed.lineage[-1]))
        return replace(honest, lineage=before.lineage)

    async def _wrong_in_result(
        self, result: StepResult, proposed: ProposedState, certificate: Certificate | None
    ) -> list[str]:
        """Words for what is wrong with a new result itself; see "What a voter checks" in docs/reference/protocol.md."""
        members = self.ids_in(result)
        if len(members) != len(result.seats):  # it names a seat that nobody has
            return ["the sites"]
        # A derivation has members only if this node has made the result from the masked sum that it holds.
        derivation = proposed.derivation
        if derivation.members and derivation.members != members:
            return ["the sites"]
        if derivation.members and derivation.purpose != result.call:
            return ["the call"]
        if result.call.is_start:
            # A start is taken on trust. So a leader must not pass one off as the result of a sum that it has unmasked.
            awaited = None if self.holder is None else self.holder.revealed_call
            if awaited is not None and awaited.key == result.call.key:
                return ["the call"]
            return []
        if not self.is_masked:  # only the leader has seen the values, so little can be checked
            is_spoilt = await offload(len(result.content), has_nan, result)
            return ["the result"] if is_spoilt else []
        if certificate is None:  # a witness is not shown the signatures of the other witnesses
            return []
        return proposed.wrong_in_masked_sum(certificate, members, self.consensus.seats.__contains__)


def _retrieve_error(task: asyncio.Task[SumResult]) -> None:
    """Keep asyncio from logging the error of a task whose callers have all been cancelled."""
    if not task.cancelled():
        task.exception()


def _models_in(run: str, vote: HeldState | None) -> set[str] | None:
    """The hashes of the newest results in the states that a saved vote needs. Raises JournalError."""
    if vote is None:
        return None
    voter = Voter.restored(run, vote)
    return {each.aggregate_hash for each in (voter.committed, voter.accepted) if each is not None}


def stored_state(journal: Journal) -> GroupState | None:
    """The last committed state in the journal of a run; None if there is none. Raises JournalError."""
    vote = journal.intact(VOTE)
    committed = None if vote is None else Voter.restored(journal.run, vote).committed
    if committed is None:
        return None
    snapshot = saved_snapshot(journal, ByteArrays(), committed.state, {committed.aggregate_hash})
    if snapshot is None:
        raise JournalError(loss_of_state(journal))
    return _decoded(snapshot, journal)


def loss_of_state(journal: Journal) -> str:
    """Say why a journal does not have its last committed state."""
    loss = f"{journal.place} has lost the last state of its run, since a file kept-held-* is missing or damaged"
    return "; ".join([loss, *journal.damage])


def _decoded(snapshot: Snapshot, journal: Journal) -> GroupState:
    """The state in a snapshot from this node's own journal. Raises JournalError."""
    try:
        return GroupState.of(snapshot.state)
    except RemoteProtocolError as error:
        raise JournalError(
            f"the files kept-held-* in {journal.place} are intact, but this release cannot decode their state; "
            "install the release of p2pfl that has written them"
        ) from error
