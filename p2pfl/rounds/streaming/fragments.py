"""Divides a model into fragments, and encodes the change of one."""

import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.compression.entropy import codec
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.learn.model import Model
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.wrappers.compressed import STATISTICS, Coded

__all__ = ["Fragments", "require_sound"]

_LARGEST = 1e6  # change of one weight; the common model has a fixed range


class Fragments:
    """Fragment f of F has every F-th weight, from the f-th on. Rounds send them in turn.

    Running statistics are sent with each fragment, uncompressed, as values and not as changes.
    """

    def __init__(self, model: Model, count: int, spec: UpSpec) -> None:
        """Raises ConfigError if the model cannot be divided or compressed in this way."""
        self.model, self.count = model, count
        self.weights = model.layout.trainable_numel
        require(count <= self.weights, f"course.fragments is {count}; lower it to the model's {self.weights} weights")
        self._size = -(-self.weights // count)
        rest = model.layout.numel - self.weights
        plain = Payload(model, params=self._size, **({STATISTICS: rest} if rest else {}))
        self.parts = Coded(plain, model, spec.contraction, codec(spec.entropy))

    def of(self, vector: Tensor, round: int) -> Tensor:
        """A view of the weights that are sent in a round."""
        return vector[round % self.count : self.weights : self.count]

    def encode(self, change: Tensor, statistics: Tensor, seed: int) -> Tensor:
        """The bytes for the change of a fragment."""
        return self.parts.encode(torch.cat((change, torch.zeros(self._size - len(change)), statistics)), {}, seed)[0]

    def decode(self, packed: Tensor, round: int) -> tuple[Tensor, Tensor]:
        """The change and the running statistics. Raises RemoteProtocolError if they are of no use."""
        vector, initial = self.parts.decode(packed), self.model.initial
        change, statistics = vector[: len(self.of(initial, round))], vector[self._size :]
        require_sound(change)
        if not (statistics.isfinite() | (statistics == initial[self.weights :])).all():  # a mask may be infinite
            raise RemoteProtocolError("its running statistics have NaN or infinite numbers; lower train.lr")
        return change, statistics


def require_sound(change: Tensor) -> None:
    """Raise RemoteProtocolError for a change that would ruin the common model."""
    low, high = change.aminmax()
    if not -_LARGEST < low <= high < _LARGEST:
        raise RemoteProtocolError("its change has NaN or huge numbers; lower train.lr")
