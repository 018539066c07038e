"""Converts between flat vectors and the named tensors of a message."""

import math
from collections.abc import Collection, Iterator, Mapping
from copy import copy
from functools import lru_cache
from itertools import accumulate
from types import MappingProxyType
from typing import Any, Self
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.bfloat16 import narrow, round_into, widen
from p2pfl.learn.memory import duplicate, empty
from p2pfl.learn.model import Model
from p2pfl.learn.params import as_buffer, from_buffer, is_finite
from p2pfl.modules.mover import copy_into
from p2pfl.rounds.messages import MODEL
from p2pfl.sums.trees.updates import TensorSpan
from p2pfl.wire.arrays import tensor_over
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec, schema_bytes

__all__ = ["Payload", "vector_behind"]

_blanks: WeakValueDictionary[int, np.ndarray[Any, Any]] = WeakValueDictionary()  # by length; stand-ins share them


class _StandIn(np.ndarray[Any, Any]):
    vector: Tensor


def vector_behind(tensors: Tensors) -> Tensor | None:
    """The vector on the accelerator, if these tensors are its `Payload.stand_in`."""
    origin: object = tensors.buffers[0].obj if tensors.buffers else None
    return origin.vector if isinstance(origin, _StandIn) else None


@lru_cache(maxsize=256)
def _schema(sizes: tuple[tuple[str, int], ...], halved: tuple[int, ...]) -> Schema:
    """The tensors for parts of these sizes. All clients of a simulation share them."""
    return tuple(TensorSpec(name, "bf16" if size in halved else "f32", (size,)) for name, size in sizes)


class Payload:
    """Describes a flat float32 vector that consists of named parts, one after the other.

    `Payload(model)` is a model alone. `Payload(model, control=numel)` adds a control variate of the same length.

    With `model.wire = "bfloat16"`, parts as long as the model are sent in that format. Counts and other parts are not.
    """

    halved = False
    """Whether parts are sent as bfloat16."""
    bounds: Mapping[str, float] = MappingProxyType({})
    """The bounds that `bounded` has given to parts."""
    _tensor_names: Collection[str] | None = None  # see `of_tensors`
    _spans: tuple[TensorSpan, ...] = ()  # see `laid_out`

    def __init__(self, model: Model, /, *, params: int | None = None, **more: int) -> None:
        """`params`: how many parameters are sent, if not all; `more`: the lengths of further parts, by name."""
        self._model = model
        whole = model.layout.numel if params is None else params
        self.sizes: Mapping[str, int] = {MODEL: whole, **more}
        self._is_model = not more and whole == model.layout.numel
        self.halved = model.wire == "bfloat16"
        long = (whole, model.layout.trainable_numel) if self.halved else ()
        self.schema = _schema(tuple(self.sizes.items()), long)
        self.schemas: tuple[Schema, ...] = (self.schema,)  # all that may be sent; nodes agree on them
        self.numel = sum(self.sizes.values())

    def bounded(self, **bounds: float) -> Self:
        """A copy in which the entries of these parts lie within ± their bounds. Only masked sums use that.

        They send 64 bits for each number of a long part that is not shaped like the model, unless it has a bound. They
        take the scale from the data, and clip nothing. Raises ConfigError.
        """
        for name, bound in bounds.items():
            require(name in self.sizes, f"Payload.bounded names {name!r}; use a part: {', '.join(self.sizes)}")
            require(0 < bound < math.inf, f"Payload.bounded has {name}={bound}; give a positive number")
        found = copy(self)
        found.bounds = {**self.bounds, **bounds}
        return found

    def of_tensors(self, names: Collection[str]) -> Self:
        """A copy that knows which of the model's tensors its parts consist of."""
        found = copy(self)
        found._tensor_names = names
        return found

    def has_tensor(self, name: str) -> bool:
        """Whether `of_tensors` has named this tensor of the model, or was not called."""
        return self._tensor_names is None or name in self._tensor_names

    def laid_out(self, spans: tuple[TensorSpan, ...]) -> Self:
        """A copy with these `spans`."""
        found = copy(self)
        found._spans = spans
        return found

    @property
    def spans(self) -> tuple[TensorSpan, ...]:
        """The tensors of the vector, in order. A masked sum finds a scale for each."""
        return self._spans or tuple(span for name in self.sizes for span in self._spans_of(name))

    def _spans_of(self, part: str) -> Iterator[TensorSpan]:
        layout, size = self._model.layout, self.sizes[part]
        tensors = [
            (TensorSpan.of(entry.shape, is_statistic=number >= layout.trainable), number < layout.trainable)
            for number, entry in enumerate(layout.entries)
            if self.has_tensor(entry.name)
        ]
        for spans in ([span for span, _ in tensors], [span for span, is_trained in tensors if is_trained]):
            length = sum(span.size for span in spans)
            if length and size % length == 0:  # one model, or several
                yield from spans * (size // length)
                return
        yield TensorSpan.of((size,), is_statistic=part != MODEL and part not in self.bounds)

    @property
    def nbytes(self) -> float:
        """The average size of the tensors of one message, in bytes."""
        return sum(schema_bytes(schema) for schema in self.schemas) / len(self.schemas)

    def tensors(self, vector: Tensor) -> Tensors:
        """Convert a vector for sending. The memory is shared, so do not write to the vector afterwards."""
        if self.halved and vector.dtype == torch.float32:  # else it comes from `packed`
            parts = zip(self.schema, self.split(vector.detach()).values(), strict=True)
            sent = (narrow(part.numpy()) if spec.dtype == "bf16" else as_buffer(part) for spec, part in parts)
            return Tensors(self.schema, sent)
        return Tensors(self.schema, map(as_buffer, self.split(vector).values()))

    def stand_in(self, vector: Tensor) -> Tensors:
        """Tensors that carry a model on an accelerator through the messages of a simulation, without a copy.

        They have the model's size, so traffic and virtual time stay the same. Their own numbers are NaN, so code that
        took them for the model's would fail, and not compute a wrong one.
        """
        if (blank := _blanks.get(self.numel)) is None:
            blank = _blanks[self.numel] = np.full(self.numel, np.nan, np.float32)
        array = blank.view(_StandIn)
        array.vector = vector
        return Tensors(self.schema, (array.data,))

    def packed(self, tensors: Tensors) -> Tensor:
        """Convert sent tensors back to the vector, to save it and send it again later."""
        if self.halved and len(self.sizes) == 1:
            halves: Tensor = tensor_over(np.frombuffer(tensors[MODEL], np.int16))
            return halves
        return self.vector(tensors, finite=False)

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        """Convert received tensors to a vector. A single part in float32 is not copied.

        `finite=False` accepts NaN and infinity; the caller must then make sure that they do no harm.

        Raises RemoteProtocolError for unexpected names or shapes, and for numbers that are not finite.
        """
        if tensors.schema != self.schema:
            raise RemoteProtocolError(f"received {tensors}; the agreed tensors are {', '.join(map(str, self.schema))}")
        if (on_device := vector_behind(tensors)) is not None:
            vector = copy_into(empty(self.numel), on_device)
        elif self.halved:
            vector = self._widened(tensors)
        elif len(tensors.buffers) == 1:
            vector = from_buffer(tensors.buffers[0], self.numel)
        else:
            vector = torch.cat([from_buffer(tensors[name], size) for name, size in self.sizes.items()])
        if finite and not (self._model.is_sound(vector) if self._is_model else is_finite(vector)):
            raise RemoteProtocolError("received a model with NaN or infinite numbers")
        return vector

    def _widened(self, tensors: Tensors) -> Tensor:
        vector = empty(self.numel)
        for spec, part in zip(self.schema, self.split(vector).values(), strict=True):
            if spec.dtype == "bf16":
                widen(tensors[spec.name], part.numpy())
            else:
                part.numpy()[:] = np.frombuffer(tensors[spec.name], "<f4")
        return vector

    def rounded(self, vector: Tensor) -> Tensor:
        """The vector as its receivers get it. Sending the result changes nothing more."""
        if not self.halved:
            return vector
        found = duplicate(vector)
        for spec, part in zip(self.schema, self.split(found).values(), strict=True):
            if spec.dtype == "bf16":
                round_into(part.numpy(), part.numpy())
        return found

    def split(self, vector: Tensor) -> dict[str, Tensor]:
        """Views of the vector's parts, by name."""
        if len(self.sizes) == 1:
            return {MODEL: vector}
        ends = accumulate(self.sizes.values())
        return {name: vector[end - size : end] for (name, size), end in zip(self.sizes.items(), ends, strict=True)}

    def join(self, **parts: Tensor) -> Tensor:
        """Join parts into one vector. A single part is returned as it is."""
        if len(self.sizes) == 1:
            return parts[MODEL]
        return torch.cat([parts[name].reshape(-1) for name in self.sizes])
