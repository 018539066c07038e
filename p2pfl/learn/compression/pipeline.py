"""Compression pipelines: they turn a vector into fewer bytes and back, and are composed as in optax.

    chain(numel, top_k(0.01), qsgd(4))

A stage turns a vector into a shorter one. It also sends aside, in a compact type, the data that decoding needs. The
next stage continues with the shorter vector. The vector after the last stage is sent as float32. All stages are pure
values: memory from one vector to the next is passed in and returned as a state, and random numbers come from a
generator that the caller passes in. The sizes of the tensors sent depend only on the length of the vector, so that
peers can agree on them.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from p2pfl.wire.tensor import Schema, TensorSpec

__all__ = [
    "Chain", "Ef21", "Encoded", "ErrorFeedback", "Payload", "Stage", "StageResult", "Transform", "TransformState",
    "chain", "finite", "pack", "packed_bytes", "unpack",
]  # fmt: skip

TransformState = Mapping[str, Tensor]
"""State from one vector to the next, by name; empty before the first. Tensors are not written to."""

Payload = tuple[Tensor, ...]
"""Flat tensors in the order of a schema, with the types that it names."""

_REST = "values"
_ERROR = "error"
_KNOWN = "known"
_INNER = "inner."  # prefix of the names in the state of the inner pipeline


class StageResult(NamedTuple):
    """The result of one stage for one vector."""

    aside: Payload  # the data that decoding needs
    rest: Tensor  # float32, for the next stage
    state: TransformState


class Stage(Protocol):
    """One step of a pipeline, for vectors of one length."""

    @property
    def schema(self) -> Schema:
        """The tensors that this stage sends aside."""

    @property
    def rest(self) -> int:
        """The length of the vector that the next stage gets."""

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        """Encode `vector`, which is flat, float32 and finite. It is not written to."""

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        """Decode into new memory. Raises ValueError for data that `encode` cannot have made."""


class Encoded(NamedTuple):
    """The tensors to send for a vector, and the state for the next one."""

    payload: Payload
    state: TransformState


class Transform(Protocol):
    """A whole pipeline, for vectors of one length."""

    @property
    def schema(self) -> Schema:
        """The tensors sent: flat and of fixed sizes."""

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> Encoded:
        """Encode a vector that is flat, float32 and finite. It is not written to."""

    def decode(self, payload: Payload) -> Tensor:
        """The vector that was sent, or an approximation, in new memory.

        Raises ValueError for data that `encode` cannot have made.
        """


@dataclass(frozen=True, slots=True)
class Chain:
    """Stages, one after the other."""

    stages: tuple[Stage, ...]
    rest: int
    """Number of float32 values that are left after the last stage."""

    @property
    def schema(self) -> Schema:
        aside = [
            TensorSpec(f"{at}.{spec.name}", spec.dtype, spec.shape)
            for at, stage in enumerate(self.stages)
            for spec in stage.schema
        ]
        return (*aside, TensorSpec(_REST, "f32", (self.rest,))) if self.rest else tuple(aside)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> Encoded:
        payload: list[Tensor] = []
        after: dict[str, Tensor] = {}
        for at, stage in enumerate(self.stages):
            name = f"{at}."
            own = {key.removeprefix(name): value for key, value in state.items() if key.startswith(name)}
            aside, vector, own_after = stage.encode(vector, own, rng)
            payload += aside
            after |= {name + key: value for key, value in own_after.items()}
        return Encoded((*payload, vector) if self.rest else tuple(payload), after)

    def decode(self, payload: Payload) -> Tensor:
        vector = payload[-1] if self.rest else torch.empty(0)
        end = len(payload) - bool(self.rest)
        for stage in reversed(self.stages):
            start = end - len(stage.schema)
            vector = stage.decode(payload[start:end], vector)
            end = start
        return vector


def chain(numel: int, *stages: Callable[[int], Stage]) -> Chain:
    """A pipeline for vectors of `numel` numbers. Each stage is called with the length of its vectors.

    >>> chain(10).schema
    (TensorSpec(name='values', dtype='f32', shape=(10,)),)
    """
    made: list[Stage] = []
    for stage in stages:
        made.append(stage(numel))
        numel = made[-1].rest
    return Chain(tuple(made), numel)


@dataclass(frozen=True, slots=True)
class _Feedback:
    """Base of the pipelines that change a vector before an inner one encodes it."""

    inner: Transform

    @property
    def schema(self) -> Schema:
        return self.inner.schema

    def decode(self, payload: Payload) -> Tensor:
        return self.inner.decode(payload)


class ErrorFeedback(_Feedback):
    """Error feedback: adds to each vector the error that compression made in the earlier ones.

    S. P. Karimireddy, Q. Rebjock, S. U. Stich, M. Jaggi: "Error Feedback Fixes SignSGD and other Gradient Compression
    Schemes", ICML 2019, https://arxiv.org/abs/1901.09847. The inner pipeline must be a contraction, as top-k is: the
    mean of |decode(encode(v)) - v|^2 is less than |v|^2.
    """

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> Encoded:
        wanted = vector + state[_ERROR] if _ERROR in state else vector
        own = {name.removeprefix(_INNER): value for name, value in state.items() if name != _ERROR}
        payload, after = self.inner.encode(wanted, own, rng)
        error = wanted - self.inner.decode(payload)
        return Encoded(payload, {_ERROR: error, **{_INNER + name: value for name, value in after.items()}})

    @staticmethod
    def unsent(state: Mapping[str, object]) -> Tensor | None:
        """The error that a state holds; None before the first vector."""
        error = state.get(_ERROR)
        return error if isinstance(error, Tensor) else None


class Ef21(_Feedback):
    """EF21: sends the difference between each vector and an estimate that the receiver has too.

    P. Richtárik, I. Sokolov, I. Fatkhullin: "EF21: A New, Simpler, Theoretically Better, and Practically Faster Error
    Feedback", NeurIPS 2021, https://arxiv.org/abs/2106.05203. With the estimate g, zero at first, and the vector v:

        c <- C(v - g), which is sent;   g <- g + c

    `decode` returns c. The receiver adds it to its estimate, of this sender or of the mean of all senders. The inner
    pipeline must be a contraction, and every vector has to arrive.
    """

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> Encoded:
        known = state.get(_KNOWN, torch.zeros_like(vector))
        own = {name.removeprefix(_INNER): value for name, value in state.items() if name != _KNOWN}
        payload, after = self.inner.encode(vector - known, own, rng)
        known = known + self.inner.decode(payload)
        return Encoded(payload, {_KNOWN: known, **{_INNER + name: value for name, value in after.items()}})


def pack(codes: Tensor, bits: int) -> Tensor:
    """Codes (n,), uint8, packed into bytes (ceil(n bits / 8),). Each takes `bits` bits, at most 8.

    >>> pack(torch.tensor([1, 0, 1, 1], dtype=torch.uint8), 1).tolist()
    [13]
    """
    if 8 % bits:
        return pack((codes.unsqueeze(1) >> torch.arange(bits, dtype=torch.uint8) & 1).view(-1), 1)
    each = 8 // bits
    if each == 1:
        return codes
    padded = torch.nn.functional.pad(codes, (0, -len(codes) % each)).view(-1, each)
    packed = padded[:, 0].clone()
    for at in range(1, each):
        packed |= padded[:, at] << (at * bits)
    return packed


def unpack(packed: Tensor, bits: int, count: int) -> Tensor:
    """The codes (count,) that `pack` was given."""
    if 8 % bits:
        digits = unpack(packed, 1, count * bits).view(count, bits)
        return (digits << torch.arange(bits, dtype=torch.uint8)).sum(1, dtype=torch.uint8)
    each = 8 // bits
    if each == 1:
        return packed
    shifts = torch.arange(0, 8, bits, dtype=torch.uint8)
    codes = (packed.unsqueeze(1) >> shifts) & ((1 << bits) - 1)
    return codes.view(-1)[:count]


def packed_bytes(count: int, bits: int) -> int:
    """The number of bytes that `count` codes take when packed."""
    return math.ceil(count * bits / 8)


def finite(tensors: Sequence[Tensor]) -> None:
    """Raises ValueError if a number is NaN or infinite."""
    if not all(bool(tensor.isfinite().all()) for tensor in tensors):
        raise ValueError("the tensors received contain NaN or infinite numbers")
