"""Prototypes of classes: points in the space of the inputs of a model's last layer, which are called its features."""

from dataclasses import dataclass, replace
from typing import Any

import torch
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from p2pfl.data.dataset import Batch
from p2pfl.errors import ConfigError, require
from p2pfl.learn.model import Model
from p2pfl.learn.subset import layers_of
from p2pfl.learn.tasks.task import Task, WrappedTask
from p2pfl.modules.paths import layer_named

__all__ = ["LinearHead", "PulledTask", "SentPull", "class_sums", "record_inputs"]

_BATCH = 512  # of an `OutputsJob`
_NEVER = -1e6  # the logit of a class without a prototype


@dataclass(frozen=True, slots=True)
class LinearHead:
    """The last layer of a classifier. Its prototypes have the shape (classes, width)."""

    name: str
    classes: int
    width: int

    @classmethod
    def of(cls, model: Model) -> LinearHead:
        """Raises ConfigError if the model does not end in a linear layer, or if its loss is not cross_entropy."""
        name = list(layers_of(model.layout))[-1]
        last = layer_named(model.module, name)
        if not isinstance(last, nn.Linear) or model.loss is not functional.cross_entropy:
            raise ConfigError(
                "prototypes need a model that ends in a linear layer, and the loss cross_entropy; set model.loss to "
                "cross_entropy, or take another model.name"
            )
        return cls(name, last.out_features, last.in_features)

    def nearest(self, model: Model, params: Tensor, prototypes: Tensor, known: Tensor) -> Tensor:
        """The weights with a last layer that predicts the class of the nearest known prototype.

        -|f - p|² is 2 p·f - |p|² plus a term that all classes share, so a linear layer computes it. Raises ConfigError
        if the layer has no bias.
        """
        found = params.clone()
        views = dict(zip((entry.name for entry in model.layout.entries), model.layout.views(found), strict=True))
        prefix = self.name and f"{self.name}."
        lacks = "course.predict is 'prototype', but the last layer of the model has no bias"
        require(f"{prefix}bias" in views, f"{lacks}; give it one")
        views[f"{prefix}weight"].copy_(2 * prototypes * known[:, None])
        views[f"{prefix}bias"].copy_(torch.where(known > 0, -prototypes.square().sum(1), _NEVER))
        return found


@dataclass(frozen=True, slots=True)
class SentPull:
    """A `PulledTask` in the form in which it is sent to a worker, which has the model's own task."""

    head: LinearHead
    tensors: bytes  # the prototypes, and which are known, as safetensors
    strength: float

    def around(self, inner: Task) -> PulledTask:
        """The task that this describes."""
        found = load(self.tensors)
        return PulledTask(inner, self.head, found["prototypes"], found["known"], self.strength)


class PulledTask(WrappedTask):
    """Adds `pull` times the mean squared distance between each example's features and the prototype of its class.

    `known` has a 1 for each class that has a prototype, and a 0 for the others.
    """

    fusable = True

    def __init__(self, inner: Task, head: LinearHead, prototypes: Tensor, known: Tensor, pull: float) -> None:
        super().__init__(inner)
        self._head, self._prototypes, self._known, self._pull = head, prototypes, known, pull

    def packed(self) -> SentPull:
        """The task without its inner one, for sending."""
        tensors = {"prototypes": self._prototypes.clone(), "known": self._known.clone()}  # they may share memory
        return SentPull(self._head, save(tensors), self._pull)

    def outputs(self, module: nn.Module, batch: Batch) -> tuple[Any, Tensor]:
        seen: list[Tensor] = []
        with record_inputs(layer_named(module, self._head.name), seen):
            found = self.inner.outputs(module, batch)
        return found, seen[-1] if batch.places is None else seen[-1][batch.places]

    def loss(self, outputs: tuple[Any, Tensor], batch: Batch) -> Tensor:
        logits, features = outputs
        prototypes, known = self._prototypes.to(features.device), self._known.to(features.device)
        distances = (features[:, None] - prototypes).square().sum(2) * known
        own = distances.gather(1, batch.targets[:, None]).mean()
        return self.inner.loss(logits.float(), batch) + self._pull / self._head.width * own

    def in_loss(self, model: Model) -> Model:
        """A copy of the model whose `loss` has the pull, for a training function that calls the module itself."""
        twin = model.copy()
        seen: dict[str, Tensor] = {}
        head = layer_named(twin.module, self._head.name)
        head.register_forward_pre_hook(lambda _, given: seen.update(features=given[0]))

        def loss(logits: Tensor, targets: Tensor) -> Tensor:
            return self.loss((logits, seen["features"]), Batch(None, targets, len(targets)))

        return replace(twin, task=Task(loss))


def class_sums(features: Tensor, labels: Tensor, classes: int, least: int) -> Tensor:
    """For each class, the sum of its examples' features, divided by the number of all examples: (classes, width).

    It adds batch by batch, which bounds the memory. `least`: see Model.least.
    """
    cuts = [*range(_BATCH, len(labels) - least + 1, _BATCH)]
    total = torch.zeros(classes, features.shape[1])
    for some, theirs in zip(features.tensor_split(cuts), labels.tensor_split(cuts), strict=True):
        shares = functional.one_hot(theirs, classes) / len(theirs)
        total.add_((shares[:, :, None] * some[:, None]).sum(0), alpha=len(theirs) / len(labels))
    return total


def record_inputs(layer: nn.Module, seen: list[Tensor]) -> RemovableHandle:
    """Append each input of a layer to `seen`. A copy of the layer, which another thread may run, appends nothing."""
    return layer.register_forward_pre_hook(lambda called, inputs: seen.append(inputs[0]) if called is layer else None)
