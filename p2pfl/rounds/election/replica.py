"""Every peer's copy of the server's state, so that any peer can go on.

A state is named by the hash of its manifest, which has its plain values and the hash of each tensor. A peer that lacks
a state fetches the manifest, repeats the round's step from the state before, and fetches only the tensors whose hashes
still differ. They do after a missed round, on another kind of CPU, or if the leader cheats.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.errors import CourseError, ImpossibleValue, LinkClosed, RemoteProtocolError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import vector_hash
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.rounds.learner import LARGE
from p2pfl.rounds.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = [
    "Fetched", "Recipe", "Replica", "RoundStep", "Slice", "Snapshot", "StateDiffers", "TensorHash", "expect", "hash_of",
    "is_close",
]  # fmt: skip

_HELD = "held-"
_TYPES: dict[DType, torch.dtype] = {
    "bool": torch.bool, "u8": torch.uint8, "i8": torch.int8, "i16": torch.int16, "i32": torch.int32, "i64": torch.int64,
    "f16": torch.float16, "bf16": torch.bfloat16, "f32": torch.float32, "f64": torch.float64,
}  # fmt: skip
_SMALL_BYTES = 1 << 25  # a node accepts such tensors in any shape
_MODELS_IN_A_TENSOR = 64  # the most that a peer's manifest can make this node accept


@dataclass(frozen=True, slots=True)
class StateDiffers(Trouble):
    """The leader's state does not follow from the round's mean. Rounds count from 1."""

    round: int
    peer: str
    names: str

    def __str__(self) -> str:
        return (
            f"WARNING: the state that {self.peer} gives for round {self.round} differs from this node's result in "
            f"{self.names}; either that peer cheats, or the server's half of the algorithm uses something that its "
            "state() does not return"
        )


@dataclass(frozen=True, slots=True)
class TensorHash:
    """A tensor of a state."""

    hash: str
    dtype: DType
    shape: tuple[int, ...]


_Tensors = Mapping[TensorHash, Tensor]


@dataclass(frozen=True, slots=True)
class Manifest:
    """A state without the numbers of its tensors."""

    values: dict[str, int | float | str]
    tensors: dict[str, TensorHash]

    @property
    def hash(self) -> str:
        return hashlib.blake2b(msgspec.json.encode(self, order="sorted"), digest_size=16).hexdigest()


@dataclass(frozen=True, slots=True)
class Slice:
    """The entries from `start` to `stop` of a vector with this hash, which the peer in this seat keeps."""

    seat: int
    hash: str
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Recipe:
    """The slices of a sum. For a masked one also its session, the masks left in it with their signs, its ranges."""

    slices: tuple[Slice, ...]
    nonce: str = ""
    model: str = ""
    roster: bytes = b""
    masks: tuple[tuple[bytes, bool], ...] = ()
    ranges: bytes = b""


@dataclass(frozen=True, slots=True)
class RoundStep:
    """The way to a state from the one with the hash `base`: the mean of `count` updates of `clients` clients."""

    base: str
    round: int
    mean: TensorHash
    count: int
    num_examples: int
    clients: int
    loss: float | None
    recipe: Recipe | None

    def __post_init__(self) -> None:
        if min(self.count, self.clients) < 1 or min(self.round, self.num_examples) < 0:
            raise ImpossibleValue("a round with a mean has updates, and no negative numbers")


class StateDescribed(Message, reveals=Reveals.DIGESTS):
    """The answer to DescribeState. `step` is None if the round had no mean, or the sender has not seen it."""

    manifest: Manifest
    step: RoundStep | None


class DescribeState(Request[StateDescribed], reveals=Reveals.NOTHING):
    """Asks for the manifest of the state with this hash, which the receiver proposes or knows to be committed."""

    hash: str


class Fetched(Message, reveals=Reveals.COMMON_MODEL):
    """The answer to Fetch: the tensor."""

    params: Tensors


class Fetch(Request[Fetched], reveals=Reveals.NOTHING):
    """Asks for a tensor of a state, or for a round's mean."""

    entry: TensorHash


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state with its manifest. `tensors` has those of the state and the mean that has led to it."""

    manifest: Manifest
    tensors: _Tensors = field(repr=False)
    mean: TensorHash | None = None
    step: RoundStep | None = None

    @classmethod
    def of(cls, state: RoleState, mean: Tensor | None = None, known: _Tensors | None = None) -> Snapshot:
        """Hash each tensor once, and none that is `known`."""
        entries = {id(tensor): entry for entry, tensor in (known or {}).items()}
        values = {name: value for name, value in state.items() if isinstance(value, int | float | str)}
        named = {name: as_tensor(value) for name, value in state.items() if name not in values}
        tensors = [*named.values(), *(() if mean is None else (mean,))]
        for tensor in tensors:
            if id(tensor) not in entries:
                (dtype,) = (name for name, kind in _TYPES.items() if kind == tensor.dtype)
                entries[id(tensor)] = TensorHash(vector_hash(_bytes_of(tensor)), dtype, tuple(tensor.shape))
        manifest = Manifest(values, {name: entries[id(tensor)] for name, tensor in named.items()})
        return cls(manifest, {entries[id(tensor)]: tensor for tensor in tensors}, entries.get(id(mean)))

    @property
    def state(self) -> RoleState:
        return {**self.manifest.values, **{name: self.tensors[each] for name, each in self.manifest.tensors.items()}}


Replay = Callable[[RoleState, RoundStep, Peer], Awaitable[tuple[RoleState, Tensor]]]
"""Repeats a peer's step from a state. Returns the part of the next state that follows from the mean, and the mean."""


async def hash_of(array: npt.NDArray[Any]) -> str:
    """The hash of an array's bytes; for a model, that of `Learner.digest`."""
    return vector_hash(array) if array.size < LARGE else await asyncio.to_thread(vector_hash, array)


def expect(node: Node, spec: TensorSpec) -> TensorSpec:
    """Let the node accept a tensor that it is about to ask for."""
    if spec.nbytes > _SMALL_BYTES:
        node.agree((spec,))
    return spec


def _bytes_of(tensor: Tensor) -> npt.NDArray[Any]:
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy()


def is_close(one: object, other: object) -> bool:
    """Whether two values of a state are equal, apart from the rounding of different CPUs."""
    if isinstance(one, Tensor) and isinstance(other, Tensor) and one.shape == other.shape:
        return one is other or not (one.double() - other.double()).norm() > 1e-4 * one.double().norm()
    return math.isclose(one, other, rel_tol=1e-4) if isinstance(one, float) and type(other) is float else one == other


class Replica:
    """The role that keeps the states of the last rounds, and gives them to the other members."""

    accompanies = True  # the candidate's role ends the node

    def __init__(
        self,
        journal: Journal | None,
        numel: int,
        replay: Replay,
        check: Callable[[RoleState], object],
        admit: Callable[[Peer], Awaitable[object]],
        needed: Callable[[], Collection[Certificate | None]],
    ) -> None:
        """`numel`: of the model. `check` raises RemoteProtocolError for a state that this course cannot have, and
        `admit` for a peer that is no member. `needed`: the certificates whose states must stay.
        """
        self._journal, self._numel = journal, numel
        self._replay, self._check, self._admit, self._needed = replay, check, admit, needed
        self._held: dict[str, Snapshot] = {}  # by hash, the newest last
        self._files: dict[str, str] = {}  # the names in the journal, by hash
        self._coming: dict[str, asyncio.Task[None]] = {}
        for name in () if journal is None else journal.names():
            if journal is not None and name.startswith(_HELD) and (state := journal.kept(name)) is not None:
                snapshot = Snapshot.of(state)
                self._held[snapshot.manifest.hash], self._files[snapshot.manifest.hash] = snapshot, name

    def hash_in(self, certificate: Certificate) -> str:
        """The hash of a certificate's state. In the runs of releases up to 0.3.0, a state is only the model."""
        model = TensorHash(certificate.aggregate_hash, "f32", (self._numel,))
        return certificate.state or Manifest({}, {"params": model}).hash

    def __getitem__(self, digest: str) -> Snapshot:
        if digest not in self._held:
            raise CourseError("this node does not have the state of that round")
        return self._held[digest]

    def _tensors(self) -> dict[TensorHash, Tensor]:
        return {entry: tensor for snapshot in self._held.values() for entry, tensor in snapshot.tensors.items()}

    async def snapshot(self, state: RoleState, mean: Tensor | None = None) -> Snapshot:
        """Describe a state, and the mean that has led to it."""
        return await offload(self._numel, Snapshot.of, state, mean, self._tensors())

    def add(self, snapshot: Snapshot) -> None:
        """Keep a state in memory, with the one before it and those that votes need."""
        self._held.pop(digest := snapshot.manifest.hash, None)
        self._held[digest] = snapshot
        needed = {self.hash_in(each) for each in self._needed() if each is not None}
        for old in list(self._held)[:-2]:
            if old not in needed:
                del self._held[old]

    async def hold(self, certificate: Certificate, peer: Peer | None) -> None:
        """Save the state of a certificate; see voting.Hold."""
        snapshot = await self.obtain(digest := self.hash_in(certificate), peer)
        if snapshot.manifest.tensors["params"].hash != certificate.aggregate_hash:
            raise RemoteProtocolError("the state of a certificate has another model than it names")
        self.add(snapshot)
        if self._journal is None:
            return
        if digest not in self._files:
            await self._journal.keep(_HELD + digest, snapshot.state)
            self._files[digest] = _HELD + digest
        self._files = {held: name for held, name in self._files.items() if held in self._held}
        for name in self._journal.names():
            if name.startswith(_HELD) and name not in self._files.values():
                await self._journal.drop(name)

    async def obtain(self, digest: str, peer: Peer | None) -> Snapshot:
        """The state with this hash, from a peer if need be. Raises a P2pflError. Cancelling stops no transfer."""
        if digest not in self._held:
            if peer is None:
                raise LinkClosed("no linked node has the state of that round")
            self._coming = {wanted: task for wanted, task in self._coming.items() if not task.done()}
            if digest not in self._coming:
                self._coming[digest] = asyncio.create_task(self._obtain(digest, peer))
                self._coming[digest].add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.shield(self._coming[digest])
        return self[digest]

    async def _obtain(self, digest: str, peer: Peer) -> None:
        described = await peer.ask(DescribeState(digest))
        manifest, step = described.manifest, described.step
        if manifest.hash != digest:
            raise RemoteProtocolError("received another state than requested")
        known, own = self._tensors(), Snapshot.of({})
        if step is not None and step.base in self._held:
            own = await self.snapshot(*await self._replay(self._held[step.base].state, step, peer))
            known |= own.tensors
        for entry in manifest.tensors.values():
            known[entry] = known[entry] if entry in known else await self.fetch(entry, peer)
        is_same_mean = step is not None and step.mean == own.mean
        kept = filter(None, (*manifest.tensors.values(), own.mean if is_same_mean else None))
        snapshot = Snapshot(manifest, {entry: known[entry] for entry in kept}, step=step if is_same_mean else None)
        self._check(theirs := snapshot.state)
        wrong = [name for name, value in own.state.items() if not is_close(value, theirs.get(name))]
        if step is not None and wrong:
            peer.node.emit(StateDiffers(step.round + 1, peer.name, ", ".join(wrong)))
        self.add(snapshot)

    async def fetch(self, entry: TensorHash, peer: Peer) -> Tensor:
        """A peer's tensor. Raises a P2pflError."""
        spec = TensorSpec("params", entry.dtype, entry.shape)
        if spec.nbytes <= 4 * self._numel * _MODELS_IN_A_TENSOR:
            expect(peer.node, spec)
        sent = (await peer.ask(Fetch(entry))).params
        if entry.dtype in _TYPES and sent.schema == (spec,):
            raw = np.array(sent.buffers[0], np.uint8)
            if await hash_of(raw) == entry.hash:
                tensor = torch.from_numpy(raw).view(_TYPES[entry.dtype]) if raw.size else torch.empty(0)
                return tensor.to(_TYPES[entry.dtype]).reshape(entry.shape)
        raise RemoteProtocolError("received another tensor than requested")

    @DescribeState.handler
    async def describe(self, request: DescribeState, peer: Peer) -> StateDescribed:
        await self._admit(peer)
        snapshot = self[request.hash]
        return StateDescribed(snapshot.manifest, snapshot.step)

    @Fetch.handler
    async def give(self, request: Fetch, peer: Peer) -> Fetched:
        await self._admit(peer)
        if (tensor := self._tensors().get(entry := request.entry)) is None:
            raise CourseError("this node no longer has the requested tensor")
        return Fetched(Tensors((TensorSpec("params", entry.dtype, entry.shape),), (_bytes_of(tensor).data,)))
