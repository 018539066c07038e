"""A state with the hashes that name it and its tensors; replica.py keeps and exchanges such states."""

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec

from p2pfl.errors import ImpossibleValue
from p2pfl.journal.journal import Journal
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.wire.tensor import DType

__all__ = ["PLAIN", "HeldState", "Manifest", "RoundStep", "Snapshot", "StateArrays", "TensorHash", "saved_snapshot"]

PLAIN = (int, float, str)
"""The types of a state's values that are no tensors."""
HeldState = Mapping[str, Any]
"""Plain values and arrays, by name. The array `params` is the one that a certificate names beside the whole state."""


@dataclass(frozen=True, slots=True)
class TensorHash:
    """A tensor of a state."""

    hash: str
    dtype: DType
    shape: tuple[int, ...]


_Tensors = Mapping[TensorHash, Any]


class StateArrays(Protocol):
    """Handles the arrays of a state, which are all of one library."""

    def dtype(self, array: Any) -> DType:
        """The type of its entries."""

    def raw(self, array: Any) -> Vector:
        """Its bytes, without a copy if possible."""

    def made(self, raw: Vector, dtype: DType, shape: tuple[int, ...]) -> Any:
        """The array with these bytes. Raises RemoteProtocolError for a type that no state has."""

    def wrong_in(self, state: HeldState, own: HeldState) -> list[str]:
        """Words for the arrays of a state that differ from those in `own` by more than two CPUs may."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """A state without the numbers of its tensors."""

    values: dict[str, int | float | str]
    tensors: dict[str, TensorHash]

    @property
    def hash(self) -> str:
        return hashlib.blake2b(msgspec.json.encode(self, order="sorted"), digest_size=16).hexdigest()


@dataclass(frozen=True, slots=True)
class RoundStep:
    """The way to a state from the one with the hash `base`: the mean of `count` updates of `clients` clients."""

    base: str
    round: int
    mean: TensorHash
    count: int
    num_examples: int
    clients: int
    loss: float | None = None
    recipe: Recipe | None = None

    def __post_init__(self) -> None:
        if min(self.count, self.clients) < 1 or min(self.round, self.num_examples) < 0:
            raise ImpossibleValue("a round with a mean has updates, and no negative numbers")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state with its manifest. `tensors` has those of the state and the mean that has led to it."""

    manifest: Manifest
    tensors: _Tensors = field(repr=False)
    mean: TensorHash | None = None
    step: RoundStep | None = None

    @classmethod
    def of(cls, arrays: StateArrays, state: HeldState, mean: Any = None, known: _Tensors | None = None) -> Snapshot:
        """Hash each tensor once, and none that is `known`."""
        entries = {id(tensor): entry for entry, tensor in (known or {}).items()}
        values = {name: value for name, value in state.items() if isinstance(value, PLAIN)}
        named = {name: value for name, value in state.items() if name not in values}
        tensors = [*named.values(), *(() if mean is None else (mean,))]
        for tensor in tensors:
            if id(tensor) not in entries:
                digest = vector_hash(arrays.raw(tensor))
                entries[id(tensor)] = TensorHash(digest, arrays.dtype(tensor), tuple(tensor.shape))
        manifest = Manifest(values, {name: entries[id(tensor)] for name, tensor in named.items()})
        return cls(manifest, {entries[id(tensor)]: tensor for tensor in tensors}, entries.get(id(mean)))

    @property
    def state(self) -> HeldState:
        return {**self.manifest.values, **{name: self.tensors[each] for name, each in self.manifest.tensors.items()}}


def saved_snapshot(
    journal: Journal, arrays: StateArrays, digest: str, models: Collection[str] | None = None
) -> Snapshot | None:
    """The state with this hash that a replica has left in a journal; None if it is missing or damaged.

    `models`: see `HeldFiles.states`.
    """
    snapshots = (Snapshot.of(arrays, state) for state in journal.held.states(models).values())
    return next((snapshot for snapshot in snapshots if snapshot.manifest.hash == digest), None)
