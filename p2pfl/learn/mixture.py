"""A mixture of several copies of one model: the probability of a class is the weighted mean of theirs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import Laid
from p2pfl.learn.model import Model
from p2pfl.learn.models.saved_names import SavedNames
from p2pfl.learn.params import Layout

__all__ = ["WEIGHTS", "Mixture", "mixture"]

WEIGHTS = "weights"
"""The name of the entry that holds the mixture's weights. They train as all others do."""


@dataclass(frozen=True, slots=True, eq=False)
class Mixture:
    """A model of `count` components. Its outputs are logarithms of probabilities."""

    model: Model
    count: int
    _trainable: int  # elements of one component that train; the buffers follow after all of these

    def pack(self, components: Tensor, weights: Tensor) -> Tensor:
        """The mixture's vector, from components (count, layout.numel) and weights (count,), which sum to 1."""
        trained, rest = components[:, : self._trainable], components[:, self._trainable :]
        return torch.cat((trained.flatten(), weights, rest.flatten()))

    def unpack(self, vector: Tensor) -> tuple[Tensor, Tensor]:
        """The components and weights of a vector."""
        trained, weights, rest = vector.tensor_split((self.count * self._trainable, self.count * (self._trainable + 1)))
        parts = [part.view(self.count, -1) for part in (trained, rest) if len(part)]
        return torch.cat(parts, 1), weights


class _Mixed(SavedNames):
    def __init__(self, components: Iterable[nn.Module], count: int) -> None:
        super().__init__()
        self.components = nn.ModuleList(components)
        self.weights = nn.Parameter(torch.full((count,), 1 / count))

    def forward(self, x: Tensor) -> Tensor:
        logs = [functional.log_softmax(component(x), 1) for component in self.components]
        weighted = [log + weight.log() for log, weight in zip(logs, self.weights, strict=True)]
        return torch.logsumexp(torch.stack(weighted), 0)


@lru_cache(maxsize=8)
def mixture(model: Model, count: int) -> Mixture:
    """The mixture of `count` copies of `model`. Equal arguments return the same object, so that clients share it.

    Raises ConfigError if the model's loss is not the cross-entropy of classes.
    """
    if model.loss is not functional.cross_entropy:
        raise ConfigError("model.loss is not cross_entropy; only models with this loss can be mixed")
    if not model.plain:
        raise ConfigError("only models that take one tensor and predict one class can be mixed; choose another course")
    module = _Mixed((model.copy().module for _ in range(count)), count)
    layout, trainable = model.layout, model.layout.trainable_numel
    trained, rest = _copies(layout.schema[: layout.trainable], count), _copies(layout.schema[layout.trainable :], count)
    whole = Layout.packed((*trained, (WEIGHTS, (count,), (1,)), *rest), len(trained) + 1)
    initial = torch.cat((
        model.initial[:trainable].repeat(count), module.weights.detach(), model.initial[trainable:].repeat(count)
    ))  # fmt: skip
    return Mixture(model.around(module, whole, initial), count, trainable)


def _copies(schema: Laid, count: int) -> Laid:
    """These entries of each component, one component after the other."""
    return tuple((f"components.{at}.{name}", shape, stride) for at in range(count) for name, shape, stride in schema)
