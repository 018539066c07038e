"""Every peer's copy of the committed state, so that any peer can go on.

A state is named by the hash of its manifest, which has its plain values and the hash of each tensor. A peer that lacks
a state fetches the manifest, repeats the round's step from the state before, and fetches only the tensors whose hashes
still differ. They do after a missed round, on another kind of CPU, or if one of the two computes wrongly. A state that
does not follow from the committed one is not signed; see objections.py and witnesses.py. It is taken only once a quorum
has committed it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.objections import StateDiffers, StateRefused, StateRepaired, StateTaken
from p2pfl.consensus.quorums import same_round
from p2pfl.consensus.snapshots import (
    PLAIN,
    HeldState,
    Manifest,
    RoundStep,
    Snapshot,
    StateArrays,
    TensorHash,
    saved_snapshot,
)
from p2pfl.consensus.witnesses import Testify, Testimony, Witnessed, collect_witnesses
from p2pfl.errors import LinkClosed, LinkError, RemoteError, RemoteProtocolError, RequestOutdated
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.spread.pieces import SpreadNotice
from p2pfl.node.waiting import waiting_for_others
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.vectors import hash_of
from p2pfl.system.offload import offload
from p2pfl.wire.memory import owned
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "Derivation", "Fetched", "HeldState", "Keeper", "Manifest", "ProposedState", "Replay", "Replica", "RoundStep",
    "Snapshot", "StateArrays", "StateDiffers", "TensorHash", "saved_snapshot",
]  # fmt: skip

_HUGE_BYTES = 1 << 22  # smaller states stay a round longer, since slow peers often lag behind their quick rounds


class StateDescribed(Message, reveals=Reveals.DIGESTS):
    """The answer to DescribeState. `step` is None if the round had no mean, or the sender has not seen it."""

    manifest: Manifest
    step: RoundStep | None


class StateOffered(StateDescribed, reveals=Reveals.DIGESTS):
    """The leader is about to propose this state. So a member need not ask, and makes it while the leader saves it."""


class SpreadOffer(Message, tag="spread/offer", reveals=Reveals.DIGESTS):
    """Stands for `StateOffered` in a large group."""

    notice: SpreadNotice


class DescribeState(Request[StateDescribed], reveals=Reveals.NOTHING, task="send the state of the run"):
    """Asks for the manifest of the state with this hash, which the receiver proposes or knows to be committed."""

    hash: str


class Fetched(Message, reveals=Reveals.COMMON_MODEL):
    """The answer to Fetch: the tensor."""

    params: Tensors


class Fetch(Request[Fetched], reveals=Reveals.NOTHING, task="send the state of the run"):
    """Asks for a tensor of a state, or for a round's mean."""

    entry: TensorHash


class StateObtained(Message, reveals=Reveals.NOTHING):
    """The sender has all tensors of a huge state, so the receiver need not keep that state for it."""


@dataclass(frozen=True, slots=True)
class Derivation:
    """Records how this node has arrived at a peer's state. The default is that it has only fetched it."""

    source: str = ""
    """The id of the peer."""
    step: RoundStep | None = None
    """The step that the peer has named."""
    is_replayed: bool = False
    """Whether this node has repeated the step."""
    is_from_sum: bool = False
    """Whether it has made the step's mean itself."""
    members: frozenset[str] = frozenset()
    """The ids in the masked sum, if this node has held that sum before its masks came off."""
    purpose: object = None
    """The purpose of that sum, in the keeper's terms."""
    wrong: tuple[str, ...] = ()
    """Words for the parts of the step or the state that differ from its own."""


@dataclass(frozen=True, slots=True)
class Replay:
    """The part of the next state that follows from a step, and the mean. The replica completes `derivation`."""

    state: HeldState
    mean: Any = None
    derivation: Derivation = field(default_factory=Derivation)


@dataclass(frozen=True, slots=True)
class ProposedState:
    """A state that this node is asked to sign, and the peer that has it, if any is linked."""

    round: int
    snapshot: Snapshot
    base: Snapshot | None
    """The committed state. In round 0 it is the one that the step names, if this node has that."""
    derivation: Derivation
    node: Node
    peer: Peer | None

    def wrong_in_masked_sum(
        self, certificate: Certificate, members: Collection[str], is_member: Callable[[str], bool]
    ) -> list[str]:
        """Words for what is wrong. Empty if this node or enough witnesses have the state from these members' sum."""
        base = "" if self.base is None else self.base.manifest.hash
        testimony = Testimony(certificate.run, self.round, base, self.snapshot.manifest.hash, members)
        own = self.derivation.members
        if own:  # this node has held the sum and needs no witness for it, so it only counts their signatures
            if own != set(members):
                return ["the sites"]
            is_witnessed = len(certificate.witnesses) >= testimony.needed
        else:
            is_witnessed = testimony.is_signed(self.node, certificate.witnesses, is_member)
        return [] if is_witnessed else ["the signatures of the sum's sites"]


class Keeper(Protocol):
    """The owner of a replica, which knows what its states mean."""

    @property
    def most_bytes(self) -> float:
        """The largest tensor that a peer's manifest can make this node accept."""

    @property
    def holds_sum(self) -> bool:
        """Whether this node holds a masked sum that it has helped to reveal."""

    async def replay(self, base: HeldState, step: RoundStep, peer: Peer) -> Replay:
        """Repeat a peer's step from a state."""

    async def wrong_in(self, proposed: ProposedState, certificate: Certificate | None) -> list[str]:
        """Words for all else that keeps this node from signing a state. A witness has no certificate yet.

        Raises StateRefused to refuse without a warning.
        """

    def check(self, state: HeldState) -> None:
        """Raise RemoteProtocolError for a state that this run cannot have."""

    def hash_in(self, certificate: Certificate) -> str:
        """The hash of a certificate's state."""

    @property
    def consensus(self) -> ConsensusDriver:
        """The driver, which knows the members and the certificates whose states must stay."""


def _retrieve_error(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging the error of a task that nobody awaits."""
    if not task.cancelled():
        task.exception()


def _is_huge(snapshot: Snapshot) -> bool:
    return bool(sum(tensor.nbytes for tensor in snapshot.tensors.values()) >= _HUGE_BYTES)


def _is_close(own: int | float | str, theirs: object) -> bool:
    """Whether two plain values agree. Floats may differ a little, as they do between kinds of CPU."""
    if isinstance(own, float) and isinstance(theirs, float):
        return math.isclose(own, theirs, rel_tol=1e-4) or (math.isnan(own) and math.isnan(theirs))
    return isinstance(theirs, PLAIN) and own == theirs


class Replica:
    """The role that keeps the states of the last rounds, and gives them to the other members."""

    accompanies = True  # its keeper's role ends the node

    def __init__(
        self, journal: Journal | None, arrays: StateArrays, keeper: Keeper, models: Collection[str] | None = None
    ) -> None:
        """`models`: see `HeldFiles.states`."""
        self.offered = ""
        """The hash of the last state that this node has made as the leader."""
        self.before_download: Callable[[Peer, str], Awaitable[None]] | None = None
        """Is awaited when a peer asks for the state with a hash. It may raise RequestOutdated."""
        self._journal = journal
        self._arrays = arrays
        self._keeper = keeper
        self._held: dict[str, Snapshot] = {}  # by hash, the newest last
        self._files: dict[str, str] = {}  # the names in the journal, by hash
        self._coming: dict[str, asyncio.Task[None]] = {}  # the transfers of states, by hash
        self._settled = ""  # the hash of the last state that `settle` has seen committed
        self._fetching: dict[str, set[str]] = {}  # the hashes of the states that a peer is fetching, by its id
        self._derivations: dict[str, Derivation] = {}  # of the held states that peers have given, by hash
        self._refused: set[str] = set()  # the hashes of held states that this node has warned of
        self._saving = asyncio.Lock()
        self._last_offer = ExitStack()  # keeps its pieces for members that lack one
        saved = {} if journal is None else journal.held.states(models)
        for file, state in saved.items():
            snapshot = Snapshot.of(arrays, state, known=self._tensors())
            self._held[snapshot.manifest.hash] = snapshot
            self._files[snapshot.manifest.hash] = file
        self._outdated = set(self._held)  # the hashes of states that `settle` frees, unless they are needed

    def __contains__(self, digest: str) -> bool:
        return digest in self._held

    def __getitem__(self, digest: str) -> Snapshot:
        if digest not in self._held:
            raise RequestOutdated("this node does not have the state of that round")
        return self._held[digest]

    def _tensors(self) -> dict[TensorHash, Any]:
        """The tensors of all held states. States share those with equal hashes."""
        return {entry: tensor for snapshot in self._held.values() for entry, tensor in snapshot.tensors.items()}

    async def snapshot(self, state: HeldState, mean: Any = None) -> Snapshot:
        """Describe a state, and the mean that has led to it."""
        numel = math.prod(state["params"].shape) if "params" in state else 0
        return await offload(numel, Snapshot.of, self._arrays, state, mean, self._tensors())

    def add(self, snapshot: Snapshot) -> None:
        """Keep a state in memory, with the one before it and those that votes need."""
        digest = snapshot.manifest.hash
        self._held.pop(digest, None)  # a state that is added again becomes the newest
        self._held[digest] = snapshot
        self._outdated.discard(digest)
        needed = self._voted()
        for old in list(self._held)[:-2]:
            if old not in needed:
                self._forget(old)

    def _voted(self) -> set[str]:
        """The hashes of the committed state and of the endorsed one, which may yet be committed. Both must stay."""
        consensus = self._keeper.consensus
        return {self._keeper.hash_in(each) for each in (consensus.committed, consensus.endorsed) if each is not None}

    def settle(self, *, is_anyone_behind: bool = True) -> None:
        """After the commit of a huge state, free the state before it, and its mean if slices can give that again.

        A peer that is late fetches the committed state instead. A state that one is fetching stays as in `add`,
        so that a slow link has two rounds for it, unless all members are known to have it.
        """
        committed = self._keeper.consensus.committed
        if committed is None:
            return
        digest = self._keeper.hash_in(committed)
        if digest not in self._held or not _is_huge(self._held[digest]):
            return
        if not is_anyone_behind:
            self._fetching = {peer: digests & {digest} for peer, digests in self._fetching.items()}
        self._outdated.add(self._settled)
        self._settled = digest
        self._forget_outdated()
        self.free_mean(digest)

    def _forget_outdated(self) -> None:
        """Free the outdated states, except those that a vote needs or a peer is fetching."""
        needed = self._voted().union([self._settled], *self._fetching.values())
        for digest in self._outdated - needed:
            self._forget(digest)

    def free_mean(self, digest: str) -> None:
        """Free the mean of a huge state whose round is over, if its slices give it."""
        snapshot = self[digest]
        if _is_huge(snapshot) and snapshot.step is not None and snapshot.step.recipe is not None:
            tensors = {entry: snapshot.tensors[entry] for entry in snapshot.manifest.tensors.values()}
            self._held[digest] = replace(snapshot, tensors=tensors, mean=None)

    def _forget(self, digest: str) -> None:
        self._held.pop(digest, None)
        self._derivations.pop(digest, None)
        self._refused.discard(digest)
        self._outdated.discard(digest)
        remaining = {peer: digests - {digest} for peer, digests in self._fetching.items()}
        self._fetching = {peer: digests for peer, digests in remaining.items() if digests}

    def offer(self, node: Node, snapshot: Snapshot) -> None:
        """Keep a state that this node is about to propose, and tell the members the step that leads to it."""
        self.add(snapshot)
        self.offered = snapshot.manifest.hash
        self._derivations.pop(self.offered, None)
        if snapshot.step is None:
            return
        consensus = self._keeper.consensus
        offer = StateOffered(snapshot.manifest, snapshot.step)
        self._last_offer.close()
        notices = self._last_offer.enter_context(consensus.spreader.spread(offer, consensus.members()))
        notice = next(iter(notices.values()), None)  # all members are linked, so all or none have it
        node.spawn(node.tell_all(consensus.members(), offer if notice is None else SpreadOffer(notice)))

    async def witnesses(self, node: Node, snapshot: Snapshot, base: str, members: Collection[str]) -> dict[str, str]:
        """The signatures of a masked sum's members for the offered state, which this node saves meanwhile.

        `base`: the hash of the state before it. Raises TooFewWitnesses, Deposed and JournalError.
        """
        consensus = self._keeper.consensus
        testimony = Testimony(consensus.voter.run, consensus.voter.rounds, base, snapshot.manifest.hash, members)
        nbytes = sum(tensor.nbytes for tensor in snapshot.tensors.values())
        collecting = asyncio.create_task(collect_witnesses(node, consensus, testimony, nbytes))
        collecting.add_done_callback(_retrieve_error)  # nobody awaits it if the save fails
        try:
            await self._save(snapshot)
            with waiting_for_others():
                return await collecting
        finally:
            collecting.cancel()

    async def hold(self, certificate: Certificate, peer: Peer | None) -> None:
        """Save the state of a certificate; see driver.Hold.

        A certificate without signatures is a proposal, and its state is judged before this node signs it. One with
        signatures is committed, so its state is taken even if it differs from this node's own result.
        """
        digest = self._keeper.hash_in(certificate)
        if not certificate.signatures and not self._is_checked(certificate):
            await self._judge(certificate, peer)
        snapshot = await self.obtain(digest, peer)
        if certificate.signatures:
            derivation = self._derivations.pop(digest, None)
            if derivation is not None and derivation.wrong:
                self._keeper.consensus.node.emit(StateTaken(certificate.round + 1, ", ".join(derivation.wrong)))
        if snapshot.manifest.tensors["params"].hash != certificate.aggregate_hash:
            raise RemoteProtocolError("the state of a certificate has another model than it names")
        self.add(snapshot)
        await self._save(snapshot)

    async def save_if_lost(self, snapshot: Snapshot) -> None:
        """Save a committed state again that has come from a peer, since its file was damaged. Raises JournalError."""
        if snapshot.manifest.hash not in self._files:
            await self._save(snapshot)

    async def _save(self, snapshot: Snapshot) -> None:
        """Write a state to the journal, unless it is there. The files of the other held states stay."""
        if self._journal is None:
            return
        files = self._journal.held
        digest = snapshot.manifest.hash
        async with self._saving:
            if digest in self._files and files.is_synced(self._files[digest]):
                return
            self._files = {held: file for held, file in self._files.items() if held in self._held}
            hashes = {name: entry.hash for name, entry in snapshot.manifest.tensors.items()}
            self._files[digest] = await files.save(snapshot.state, hashes, list(self._files.values()))

    def _is_checked(self, certificate: Certificate) -> bool:
        """Whether this node proposes a state of its own, or has endorsed the same round before."""
        consensus = self._keeper.consensus
        if consensus.leads and self._keeper.hash_in(certificate) == self.offered:
            return True
        return consensus.endorsed is not None and same_round(consensus.endorsed, certificate)

    async def _judge(self, certificate: Certificate, peer: Peer | None) -> None:
        """Raise StateRefused unless the state of a proposed certificate follows from the committed one."""
        consensus = self._keeper.consensus
        base = None
        if consensus.committed is not None:
            base = await self.obtain(self._keeper.hash_in(consensus.committed), peer)
        proposed = await self._proposed(
            certificate.round, self._keeper.hash_in(certificate), base, consensus.node, peer
        )
        wrong = list(proposed.derivation.wrong)
        if not wrong:
            wrong = await self._keeper.wrong_in(proposed, certificate)
        if wrong:
            self._warn(proposed, wrong)
            raise StateRefused(f"its state does not follow from the sum in {', '.join(wrong)}")

    async def _proposed(
        self, round: int, digest: str, base: Snapshot | None, node: Node, peer: Peer | None
    ) -> ProposedState:
        """Obtain a proposed state, with this node's derivation of it from the step that this very peer names."""
        if base is not None and digest == base.manifest.hash:
            return ProposedState(round, base, base, Derivation(), node, peer)
        snapshot = await self.obtain(digest, peer)
        is_from_peer = peer is not None and self._derivations.get(digest, Derivation()).source == peer.id
        if peer is not None and (digest in self._refused or not is_from_peer):
            await self._obtain(digest, peer)  # a fault may have passed, or have been in another leader's step
        derivation = self._derivations.get(digest, Derivation())
        snapshot = self._held.get(digest, snapshot)
        if base is None and derivation.step is not None:
            base = self._held.get(derivation.step.base)
        return ProposedState(round, snapshot, base, derivation, node, peer)

    def _warn(self, proposed: ProposedState, wrong: list[str]) -> None:
        """Report a refused state once, however often it is proposed."""
        digest = proposed.snapshot.manifest.hash
        if digest not in self._refused:
            self._refused.add(digest)
            name = "an earlier leader" if proposed.peer is None else proposed.peer.name
            proposed.node.emit(StateDiffers(proposed.round + 1, name, ", ".join(wrong)))

    async def repair(self, digest: str, peer: Peer) -> bool:
        """Fetch the tensors of a held state again that have changed in memory. Returns whether there were any."""
        snapshot = self[digest]
        entries = snapshot.manifest.tensors
        hashes = {entry: await hash_of(self._arrays.raw(snapshot.tensors[entry])) for entry in entries.values()}
        fetched = {entry: await self.fetch(entry, peer) for entry, found in hashes.items() if found != entry.hash}
        if not fetched:
            return False
        for held, each in self._held.items():  # states share their tensors
            tensors = {entry: fetched.get(entry, tensor) for entry, tensor in each.tensors.items()}
            self._held[held] = replace(each, tensors=tensors)
        peer.node.emit(StateRepaired(", ".join(name for name, entry in entries.items() if entry in fetched)))
        return True

    async def obtain(self, digest: str, peer: Peer | None) -> Snapshot:
        """The state with this hash, from a peer if need be. Raises a P2pflError. Cancelling stops no transfer."""
        if digest not in self._held:
            if peer is None:
                raise LinkClosed("no linked node has the state of that round")
            earlier = self._coming.get(digest)
            if earlier is not None and not earlier.done():
                await asyncio.wait([earlier])  # it may fail, as with a leader that has died; this peer is asked then
        if digest not in self._held and peer is not None:
            self._coming = {wanted: task for wanted, task in self._coming.items() if not task.done()}
            if digest not in self._coming:
                self._begin(digest, peer)
            await asyncio.shield(self._coming[digest])
        return self[digest]

    def _begin(self, digest: str, peer: Peer, described: StateDescribed | None = None) -> None:
        """Start the transfer of a state in a task of its own, so that it outlasts those that wait for it."""
        task = peer.node.spawn(self._obtain(digest, peer, described))
        task.add_done_callback(_retrieve_error)  # nobody may be waiting when it fails
        self._coming[digest] = task

    async def _obtain(self, digest: str, peer: Peer, described: StateDescribed | None = None) -> None:
        described = described or await self._keeper.consensus.ask(peer, DescribeState(digest))
        manifest = described.manifest
        step = described.step
        if manifest.hash != digest:
            raise RemoteProtocolError("received another state than requested")
        base = None if step is None or step.base not in self._held else step.base
        snapshot, derivation = await self._remade(manifest, step, peer)
        # The fault may be this node's own: a tensor of the state before may have changed in its memory.
        if derivation.wrong and base is not None and await self.repair(base, peer):
            snapshot, derivation = await self._remade(manifest, step, peer)
        self.add(snapshot)
        earlier = self._derivations.get(digest)
        if derivation.is_replayed or earlier is None or not earlier.is_replayed:  # leaving a step out ends no doubt
            self._derivations[digest] = derivation

    async def _remade(self, manifest: Manifest, step: RoundStep | None, peer: Peer) -> tuple[Snapshot, Derivation]:
        """Make a peer's state: repeat its step, fetch the tensors that still differ, and note the differences."""
        known = self._tensors()
        replay = await self._replayed(step, peer)
        own = await self.snapshot(replay.state, replay.mean)
        known |= own.tensors
        missing = [entry for entry in dict.fromkeys(manifest.tensors.values()) if entry not in known]
        for entry in missing:
            known[entry] = await self.fetch(entry, peer)
        is_same_mean = step is not None and step.mean == own.mean
        kept = filter(None, (*manifest.tensors.values(), own.mean if is_same_mean else None))
        snapshot = Snapshot(manifest, {entry: known[entry] for entry in kept}, step=step if is_same_mean else None)
        if missing and _is_huge(snapshot):
            peer.node.spawn(peer.node.tell_all([peer], StateObtained()))
        self._keeper.check(snapshot.state)
        wrong = (*replay.derivation.wrong, *await self.differences(snapshot, own))
        return snapshot, replace(
            replay.derivation, source=peer.id, step=step, is_replayed=bool(replay.state), wrong=wrong
        )

    async def _replayed(self, step: RoundStep | None, peer: Peer) -> Replay:
        """Repeat a peer's step. Empty if this node lacks the state before it, or the peer no longer gives its mean."""
        if step is None or step.base not in self._held:
            return Replay({})
        try:
            return await self._keeper.replay(self._held[step.base].state, step, peer)
        except RemoteError as error:
            if error.request != Fetch.tag:
                raise
            return Replay({})

    async def differences(self, snapshot: Snapshot, own: Snapshot) -> list[str]:
        """Words for the parts of a state that differ from those which this node has made."""
        arrays = {name: own.tensors[entry] for name, entry in own.manifest.tensors.items()}
        wrong = await offload(math.prod(snapshot.state["params"].shape), self._arrays.wrong_in, snapshot.state, arrays)
        values = snapshot.manifest.values
        return wrong + [name for name, value in own.manifest.values.items() if not _is_close(value, values.get(name))]

    async def fetch(self, entry: TensorHash, peer: Peer) -> Any:
        """A peer's tensor. Raises a P2pflError."""
        spec = TensorSpec("params", entry.dtype, entry.shape)
        if spec.nbytes <= self._keeper.most_bytes:  # the size is a peer's claim, so it must not lift the limit freely
            peer.node.expect(spec)
        sent = (await self._keeper.consensus.ask(peer, Fetch(entry))).params
        if sent.schema == (spec,):
            raw = np.frombuffer(await offload(spec.nbytes // 4, owned, sent.buffers[0]), np.uint8)
            if await hash_of(raw) == entry.hash:
                return self._arrays.made(raw, entry.dtype, entry.shape)
        raise RemoteProtocolError("received another tensor than requested")

    @StateOffered.handler
    def take_offer(self, offer: StateOffered, peer: Peer) -> None:
        """Begin to make the leader's next state. A member that is behind ignores the offer, and asks later."""
        digest = offer.manifest.hash
        follows = offer.step is not None and offer.step.base in self._held
        is_idle = all(task.done() for task in self._coming.values())
        if self._keeper.consensus.is_leader(peer) and follows and is_idle and digest not in self._held:
            self._coming.clear()
            self._begin(digest, peer, offer)

    @SpreadOffer.handler
    async def take_spread_offer(self, offer: SpreadOffer, peer: Peer) -> None:
        with suppress(LinkError, RemoteError, RequestOutdated):  # the member then asks for the state that it needs
            self.take_offer(await self._keeper.consensus.spreader.gather(StateOffered, offer.notice, peer), peer)

    @Testify.handler
    async def witness(self, request: Testify, peer: Peer) -> Witnessed:
        """Sign that a state follows from the masked sum that this node holds. An empty signature refuses."""
        consensus = self._keeper.consensus
        await consensus.spreader.catch_up(peer)  # the offer may still be in pieces
        await consensus.obey(peer)
        self._require_sum()
        proposed = await self._proposed(request.round, request.state, None, peer.node, peer)
        derivation = proposed.derivation
        has_base = proposed.base is not None or request.round == 0
        if derivation.step is None or not derivation.members or not has_base:
            self._require_sum()  # again: if the sum was lost during the waits above, the leader is not at fault
            self._warn(proposed, [*derivation.wrong] or ["the sum"])
            return Witnessed("")
        wrong = list(derivation.wrong)
        if not wrong:
            wrong = await self._keeper.wrong_in(proposed, None)
        if wrong:
            self._warn(proposed, wrong)
            return Witnessed("")
        base = derivation.step.base
        testimony = Testimony(consensus.voter.run, request.round, base, request.state, derivation.members)
        return Witnessed(signer_of(peer.node).sign(testimony.statement))

    def _require_sum(self) -> None:
        """Raise RequestOutdated without the sum, as after a restart. The member can then judge no state."""
        if not self._keeper.holds_sum:
            raise RequestOutdated("this node does not hold that sum")

    @DescribeState.handler
    async def describe(self, request: DescribeState, peer: Peer) -> StateDescribed:
        await self._keeper.consensus.asker(peer)
        if self.before_download is not None:
            await self.before_download(peer, request.hash)
        snapshot = self[request.hash]
        return StateDescribed(snapshot.manifest, snapshot.step)

    @StateObtained.handler
    def release(self, news: StateObtained, peer: Peer) -> None:
        was_fetching = self._fetching.pop(peer.id, None)
        if was_fetching and self._settled:
            self._forget_outdated()

    @Fetch.handler
    async def give(self, request: Fetch, peer: Peer) -> Fetched:
        await self._keeper.consensus.asker(peer)
        entry = request.entry
        tensor = self._tensors().get(entry)
        if tensor is None:
            raise RequestOutdated("this node no longer has the requested tensor")
        # The peer may need further tensors of these states, so `settle` keeps them until `release`.
        having = (digest for digest, each in self._held.items() if entry in each.manifest.tensors.values())
        self._fetching.setdefault(peer.id, set()).update(having)
        params = Tensors((TensorSpec("params", entry.dtype, entry.shape),), (self._arrays.raw(tensor).data,))
        return Fetched(params)
