"""Compression for any strategy: updates and models are sent in fewer bytes.

An update is sent as its difference to the model that the client received. A model is sent as its difference to the
initial model, which all clients know. So it does not matter which rounds a client has missed. Short parts and the
running statistics of normalisation layers are sent uncompressed.

Each client keeps its own error feedback. If an update arrives too late, it is lost, as without compression.
With random-k, a client trains from the model plus what it has not sent yet; selected.py says why.

A part that the server adds up, such as the change of SCAFFOLD's control variate, always has plain error feedback. Any
other error would stay in the sum for ever, and an estimate of EF21 would be added again in each round.

With `compress.up.memory = "ef21"`, the server keeps a mean h of what it knows of all N clients. The clients of the
cohort S send only changes c_i, and h <- h + (1/N) sum over S of c_i replaces the mean of the updates. This is EF21-PP
of I. Fatkhullin, I. Sokolov, E. Gorbunov, Z. Li, P. Richtárik: "EF21 with Bells & Whistles: Practical Algorithmic
Extensions of Modern Error Feedback", 2021, https://arxiv.org/abs/2110.03294. With `course.weights = "examples"`, each
client's share of all examples takes the place of 1/N. summed_state.py keeps h right when the clients change.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.compression.entropy import ByteCount, Codec, EntropyCoder, codec
from p2pfl.learn.compression.pipeline import ErrorFeedback, Transform
from p2pfl.learn.compression.settings import CompressSpec, DownSpec
from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout, as_buffer, is_finite
from p2pfl.rounds.algorithm import RoleState, as_tensor, below, prefixed
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training, WrappedAveraging, WrappedTraining
from p2pfl.system.offload import offload, on_thread_if
from p2pfl.wire.tensor import DType, Schema, Tensors, TensorSpec, schema_bytes

__all__ = ["STATISTICS", "Coded", "Squeezed", "coded_lengths", "compressed"]

STATISTICS = "statistics"
"""The name of a part with the running statistics, if they are sent apart from the weights. It stays exact."""

Pipeline = Callable[[int, Layout | None], Transform]
"""Creates the compression for vectors of a length and, if it is known, a layout."""

_CODEC = "codec."  # prefix for the state of the compression
_PACKED = "packed"
_KNOWN = "codec.known"
_LARGE = 1 << 18  # encoding more numbers than this takes milliseconds
_TYPES: dict[DType, torch.dtype] = {
    "u8": torch.uint8, "u16": torch.uint16, "i32": torch.int32, "i64": torch.int64, "f16": torch.float16,
    "bf16": torch.bfloat16, "f32": torch.float32,
}  # fmt: skip


class _Piece(NamedTuple):
    """A part of the vector that is encoded separately. Without a transform it is sent unchanged."""

    name: str
    start: int
    stop: int
    transform: Transform | None

    @property
    def schema(self) -> Schema:
        if self.transform is None:
            return (TensorSpec(self.name, "f32", (self.stop - self.start,)),)
        return tuple(spec._replace(name=f"{self.name}.{spec.name}") for spec in self.transform.schema)


class Coded(Payload):
    """Parts that are sent encoded. `encode` makes the input of `tensors`, and `vector` decodes."""

    def __init__(
        self,
        plain: Payload,
        model: Model,
        pipeline: Pipeline,
        codec: Codec | None = None,
        tally: ByteCount | None = None,
        own_pipelines: Mapping[str, Pipeline] = MappingProxyType({}),
    ) -> None:
        """`codec`: entropy coding for the encoded bytes; `tally`: counts the bytes before and after it;
        `own_pipelines`: of the parts that do not take `pipeline`, by name.

        Raises ConfigError if the pipeline does not fit the parts.
        """
        self.sizes = plain.sizes
        self._spans = plain.spans
        self._pieces = tuple(_pieces(plain, model, pipeline, own_pipelines))
        self._schemas = [piece.schema for piece in self._pieces]
        self.schema = tuple(each for schema in self._schemas for each in schema)
        self.numel = plain.numel
        self._whole = schema_bytes(self.schema)
        self._entropy = None if codec is None else EntropyCoder(codec, self._whole)
        self._tally = tally
        self.schemas = (self.schema, *map(_packed, [] if self._entropy is None else self._entropy.lengths))

    @property
    def nbytes(self) -> float:
        """The size before entropy coding."""
        return self._whole

    def encode(self, vector: Tensor, state: RoleState, seed: int) -> tuple[Tensor, RoleState]:
        """Encode a vector. Returns the bytes for `tensors`, and the state for the next vector."""
        rng = torch.Generator().manual_seed(seed)
        sent: list[Tensor] = []
        after: dict[str, Tensor] = {}
        for piece in self._pieces:
            part, name = vector[piece.start : piece.stop], f"{piece.name}."
            if piece.transform is None:
                sent.append(part)
                continue
            own = {key: as_tensor(value) for key, value in below(name, state).items()}
            payload, own_after = piece.transform.encode(part, own, rng)
            sent += payload
            after |= {name + key: value for key, value in own_after.items()}
        whole = torch.cat([each.contiguous().view(torch.uint8) for each in sent])
        if self._entropy is not None:
            whole = torch.frombuffer(bytearray(self._entropy.pack(bytes(as_buffer(whole)))), dtype=torch.uint8)
        return whole, after

    @property
    def coded(self) -> int:
        """The length of the encoded part of the model, which comes first."""
        return self._pieces[0].stop

    def of_coded(self, vector: Tensor, without: Collection[str] = ()) -> Tensor:
        """A copy of the vector, with zeros for the numbers that are sent unencoded, and for the parts `without`."""
        found = vector.clone()
        for piece in self._pieces:
            if piece.transform is None or piece.name in without:
                found[piece.start : piece.stop] = 0
        return found

    def decode(self, packed: Tensor) -> Tensor:
        """The vector that the receiver of these bytes gets."""
        return self._decoded(Coded.tensors(self, packed))

    def tensors(self, vector: Tensor) -> Tensors:
        """Convert the result of `encode` for sending."""
        whole = as_buffer(vector)
        if whole.nbytes < self._whole:
            return Tensors(_packed(whole.nbytes), (whole,))
        return self._split(whole)

    def packed(self, tensors: Tensors) -> Tensor:
        return torch.cat([_read(tensors[spec.name], "u8") for spec in tensors.schema])

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        if tensors.schema not in self.schemas:
            raise RemoteProtocolError(f"received {tensors}; the agreed tensors are {', '.join(map(str, self.schema))}")
        vector = self._decoded(tensors)
        if finite and not is_finite(vector):
            raise RemoteProtocolError("received a model with NaN or infinite numbers")
        if self._entropy is not None and self._tally is not None:
            self._tally.add(tensors.nbytes, self._whole)
        return vector

    def _split(self, whole: memoryview) -> Tensors:
        at, buffers = 0, []
        for spec in self.schema:
            buffers.append(whole[at : at + spec.nbytes])
            at += spec.nbytes
        return Tensors(self.schema, buffers)

    def _decoded(self, tensors: Tensors) -> Tensor:
        """Decode received tensors. Raises RemoteProtocolError if they are malformed."""
        if self._entropy is not None and tensors.schema != self.schema:
            try:
                tensors = self._split(memoryview(self._entropy.unpack(bytes(tensors[_PACKED]))))
            except ValueError as error:
                raise RemoteProtocolError(f"the received data cannot be expanded: {error}") from error
        found: list[Tensor] = []
        for piece, schema in zip(self._pieces, self._schemas, strict=True):
            payload = tuple(_read(tensors[spec.name], spec.dtype) for spec in schema)
            try:
                found.append(payload[0] if piece.transform is None else piece.transform.decode(payload))
            except ValueError as error:
                raise RemoteProtocolError(f"the received data for {piece.name} cannot be decoded: {error}") from error
        return found[0] if len(found) == 1 else torch.cat(found)


class Squeezed(Coded):
    """Encoded parts for gossip: the node continues with the vector that its neighbours will decode.

    `tensors` only sends that.
    """

    _newest: tuple[Tensor, Tensor]

    def squeeze(self, vector: Tensor, state: RoleState, seed: int) -> tuple[Tensor, RoleState]:
        """Encode a vector.

        Returns the vector that others will decode, for `tensors`, and the state for the next vector.
        """
        packed, after = self.encode(vector, state, seed)
        decoded = self.decode(packed)
        self._newest = decoded, packed
        return decoded, after

    def tensors(self, vector: Tensor) -> Tensors:
        decoded, packed = self._newest
        assert vector is decoded, "only the result of the last squeeze can be sent"
        return Coded.tensors(self, packed)


def _packed(length: int) -> Schema:
    """The schema of encoded data after entropy coding."""
    return (TensorSpec(_PACKED, "u8", (length,)),)


def coded_lengths(plain: Payload, model: Model) -> dict[str, int]:
    """The number of leading entries of each part that may be compressed. Raises ConfigError.

    Parts as long as the model are encoded, except running statistics: their sign must not change.
    """
    layout, whole = model.layout, plain.sizes[MODEL]
    require(
        whole == layout.numel or layout.trainable == len(layout.entries) or STATISTICS in plain.sizes,
        "compress: only a part of the model is sent, and the model has running statistics, which must stay exact; "
        "leave out [compress], or take a model without such layers",
    )
    trainable = layout.trainable_numel
    coded = {whole: trainable if whole == layout.numel else whole, trainable: trainable}
    return {name: 0 if name == STATISTICS else coded.get(size, 0) for name, size in plain.sizes.items()}


def _pieces(plain: Payload, model: Model, pipeline: Pipeline, own: Mapping[str, Pipeline]) -> Iterator[_Piece]:
    start, layout = 0, model.layout
    for name, coded in coded_lengths(plain, model).items():
        size = plain.sizes[name]
        if coded:
            known = layout if coded == layout.trainable_numel else None
            yield _Piece(name, start, start + coded, own.get(name, pipeline)(coded, known))
        if coded < size:
            yield _Piece(f"{name}.buffers" if coded else name, start + coded, start + size, None)
        start += size


def _read(buffer: memoryview, dtype: DType) -> Tensor:
    """Copy the numbers of a buffer, which may be unaligned. numpy lets other threads run meanwhile."""
    return torch.from_numpy(np.array(buffer)).view(_TYPES[dtype]) if buffer.nbytes else torch.empty(0)


class _Codec:
    """The parts that both halves share: the encoding in each direction, and the references for differences."""

    def __init__(self, learner: Learner, strategy: Strategy, spec: CompressSpec, tally: ByteCount | None) -> None:
        model = learner.model

        def coded(plain: Payload, spec: DownSpec, own: Mapping[str, Pipeline]) -> Payload:
            return plain if spec.plain else Coded(plain, model, spec.transform, codec(spec.entropy), tally, own)

        self.summed = strategy.summed
        with_feedback = replace(spec.up, feedback=True, memory="error")
        self.up = coded(strategy.up, spec.up, dict.fromkeys(self.summed, with_feedback.transform))
        self.down = coded(strategy.down, spec.down, {})
        self.stateful, self.incremental = spec.up.stateful, spec.up.incremental
        self._seed, self._seat = learner.seed, learner.seat
        self._numel = strategy.up.numel
        self._first = torch.empty(0)  # the server's first message, which all clients know
        if isinstance(self.down, Coded):
            self._first = self.down.of_coded(strategy.central().broadcast(model.initial, 0))
        alike = strategy.up.sizes[MODEL] == strategy.down.sizes[MODEL] and not strategy.relative
        self.subtracted = self.up.coded if isinstance(self.up, Coded) and alike else 0
        self._looks_ahead = spec.up.select == "random-k" and strategy.up.sizes[MODEL] == strategy.down.sizes[MODEL]

    def ahead(self, received: Tensor, state: RoleState) -> Tensor:
        """The vector from which a client with this state trains."""
        unsent = ErrorFeedback.unsent(below(f"{MODEL}.", state)) if self._looks_ahead else None
        if unsent is None:
            return received
        start = received.clone()
        start[: len(unsent)] += unsent
        return start

    def reference(self, received: Tensor) -> Tensor:
        """The vector from which the difference of an update is taken. Do not write to it."""
        if self.subtracted == self._numel:
            return received[: self.subtracted]
        reference = torch.zeros(self._numel)
        reference[: self.subtracted] = received[: self.subtracted]
        return reference

    def received(self, vector: Tensor) -> Tensor:
        """Restore what the server's half has sent from the decoded vector."""
        return vector + self._first if isinstance(self.down, Coded) else vector

    def downward(self, vector: Tensor, round: int) -> tuple[Tensor, Tensor]:
        """Encode a message to the clients. Returns the bytes, and the vector that clients will decode."""
        if not isinstance(self.down, Coded):
            return vector, vector
        packed, _ = self.down.encode(vector - self._first, {}, seed_of(self._seed, "down", round))
        return packed, self.received(self.down.decode(packed))

    async def upward(self, vector: Tensor, received: Tensor, round: int, state: RoleState) -> tuple[Tensor, RoleState]:
        """Encode an update. Returns the bytes, and the state for the next update."""
        if not isinstance(self.up, Coded):
            return vector, {}
        difference = await offload(self._numel, lambda: vector - self.reference(received))
        seed = seed_of(self._seed, "up", round, self._seat)
        return await on_thread_if(self._numel >= _LARGE, self.up.encode, difference, state, seed)


class _Sender(WrappedAveraging):
    """The server's half: encodes models, and restores the mean of the updates."""

    def __init__(self, inner: Averaging, codec: _Codec) -> None:
        super().__init__(inner)
        self._codec = codec
        self._reference: Tensor | None = None  # of the current round
        self._known = torch.zeros(codec.up.numel if codec.incremental else 0)  # h, of EF21

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        sent, received = self._codec.downward(self._inner.broadcast(params, round), round)
        self._reference = self._codec.reference(received)
        return sent

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        assert self._reference is not None, "the round began with a broadcast"
        return self._inner.absorb(params, self._whole(mean, share) + self._reference, share, round)

    def rescale(self, factor: float) -> None:
        self._known = self._known * factor
        super().rescale(factor)

    def state(self) -> RoleState:
        return {**self._inner.state(), **({_KNOWN: self._known} if self._codec.incremental else {})}

    def resume(self, state: RoleState) -> None:
        if self._codec.incremental:
            assert isinstance(self._codec.up, Coded), "only encoded updates can be sent as changes"
            stored = as_tensor(state[_KNOWN])
            # The summed parts arrive whole, so an estimate of them would be added on top in every round.
            self._known = self._codec.up.of_coded(stored, without=self._codec.summed)
        self._inner.resume({name: value for name, value in state.items() if name != _KNOWN})

    def _whole(self, mean: Tensor, share: float) -> Tensor:
        """Restore the mean of the updates from the mean of what was sent."""
        if not self._codec.incremental:
            return mean
        assert isinstance(self._codec.up, Coded), "only encoded updates can be sent as changes"
        new = self._codec.up.of_coded(mean, without=self._codec.summed)
        self._known = torch.add(self._known, new, alpha=share)
        return mean - new + self._known


class _Replier(WrappedTraining):
    """The client's half: decodes models, and encodes updates."""

    def __init__(self, inner: Training, codec: _Codec) -> None:
        super().__init__(inner)
        self._codec = codec
        self._state: RoleState = {}
        self.stateful |= codec.stateful

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        received = await offload(len(received), self._codec.received, received)
        start = await offload(len(received), self._codec.ahead, received, self._state)
        trained = await self._inner.train(learner, start, round)
        packed, self._state = await self._codec.upward(trained.vector, start, round, self._state)
        return trained._replace(vector=packed)

    def state(self) -> RoleState:
        return {**self._inner.state(), **prefixed(_CODEC, self._state)}

    def resume(self, state: RoleState) -> None:
        self._state = below(_CODEC, state)
        self._inner.resume({name: value for name, value in state.items() if not name.startswith(_CODEC)})


def compressed(strategy: Strategy, learner: Learner, spec: CompressSpec, tally: ByteCount | None = None) -> Strategy:
    """Wrap a strategy so that it compresses its messages.

    Returns it unchanged if nothing is compressed. Raises ConfigError.
    """
    if spec.plain:
        return strategy
    halves = _Codec(learner, strategy, spec, tally)
    return replace(
        strategy,
        down=halves.down,
        up=halves.up,
        needs_all=halves.incremental,
        summed=(*strategy.summed, _CODEC.rstrip(".")) if strategy.summed or halves.incremental else (),
        subtracted=halves.subtracted,
        decoded=halves.received,
        central=lambda: _Sender(strategy.central(), halves),
        local=lambda: _Replier(strategy.local(), halves),
    )
