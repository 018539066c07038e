"""The interface of tasks, with the usual behaviour: the loss is a function of a model's outputs and the targets."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Batch, Dataset, Shard
from p2pfl.data.schema import DataSchema, level_of
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.data.tokens import PADDING
from p2pfl.errors import require
from p2pfl.learn.tasks.calling import call
from p2pfl.learn.tasks.flat_losses import flat_losses
from p2pfl.learn.tasks.heads import Head, as_logits
from p2pfl.learn.tasks.scores import refuse_without_scores, scores_of

__all__ = ["LOSSES", "Augment", "Loss", "Task", "WrappedTask", "ratio"]

Loss = Callable[[Tensor, Tensor], Tensor]
"""Computes the mean loss, a scalar, from the outputs and targets of a batch."""
Augment = Callable[[Any, int], Any]
"""Changes the inputs of a batch at random, by a seed."""

_OF_A_GRAPH = 1 << 16  # examples in a batch of an evaluation: each batch computes all nodes of its graph


def _mse(outputs: Tensor, targets: Tensor) -> Tensor:
    return functional.mse_loss(outputs.reshape(targets.shape), targets)


def _bce(outputs: Tensor, targets: Tensor) -> Tensor:
    return functional.binary_cross_entropy_with_logits(outputs.reshape(targets.shape), targets.to(outputs.dtype))


LOSSES: Mapping[str, Loss] = {"cross_entropy": functional.cross_entropy, "mse": _mse, "bce": _bce}


def ratio(sums: Tensor, counts: Tensor) -> Tensor:
    """A value for `Task.measure` that has a divisor of its own: two scalars, or two vectors with one for each class."""
    return torch.stack((sums, counts.to(sums.dtype)))


def _is_of_torch(criterion: Loss) -> bool:
    return str(getattr(criterion, "__module__", "")).startswith("torch.")


class Task:
    """Makes batches, calls the model, and computes the loss and the metrics. It keeps nothing between calls."""

    separable = True
    """Whether the loss is a mean over single examples. Only then can a batch be computed in parts."""
    draws = False
    """Whether `batch` seeds the default generators. A use of the model must then hold them; see `seeded`."""
    fusable = False
    """Whether a task that an algorithm gives to a training keeps the usual batches, and calls the module once for each.
    Large linear layers are then updated during the backward pass."""
    can_smooth = False
    """Whether the targets may be classes, so that `train.label_smoothing` applies."""
    usual_loss = "mse"
    """The meaning of `model.loss = "auto"`."""
    head: Head | None = None
    """The function that the model ends with. None: the targets are no classes, so its outputs are taken as they are."""
    undone: tuple[Head, Head] = ("", "")
    """The heads that are undone for a built-in loss, which takes logits: in a training, and in an evaluation."""
    carried: Mapping[str, Tensor] = {}
    """Tensors that a task which is made for one training changes from step to step. Checkpoints hold them."""
    place: int | str = ""
    """The value of `model.scores`."""
    takes_parts = False
    """Whether the loss is the user's own, and so gets all that the model returns. Any other gets only the scores."""
    unpacks = False
    """Whether `outputs` has to take the scores out of what the model returns."""

    def __init__(self, criterion: Loss | None = None) -> None:
        self.criterion = LOSSES[self.usual_loss] if criterion is None else criterion
        """The function that `model.loss` names."""
        self.takes_parts = not (self.criterion in LOSSES.values() or _is_of_torch(self.criterion))

    @classmethod
    def of(cls, kind: DataSchema, criterion: Loss | None, data: DataSpec) -> Task:
        """The task for examples of this kind. `criterion` is None if `model.loss` is `auto`."""
        return cls(criterion)

    @property
    def plain(self) -> bool:
        """Whether training is `criterion(module(x), y)` on rows of tensors, which the fast tiers rely on."""
        is_usual = all(getattr(type(self), name) is getattr(Task, name) for name in ("batch", "outputs", "loss"))
        return is_usual and not self.unpacks and not self.undone[0]

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        """The values for those parameters of the model's constructor that follow from the data."""
        shapes = {"fields": {each.name: each.shape for each in kind.fields}} if kind.fields else {}
        graph: dict[str, object] = {}
        if level := level_of(kind.fields):
            graph = {"level": level, "nodes": kind.shape[0] if kind.fields[0].holds == "codes" else 0}
        return {"input_shape": kind.shape, "outputs": math.prod(kind.targets), **shapes, **graph}

    def augmented(self, augment: Augment) -> Task:
        """The task with `data.augment`."""
        return AugmentedTask(self, augment)

    def completed(self, module: nn.Module, batch: Batch) -> nn.Module:
        """The module with the layers that this task adds to it. Called once, with a trial."""
        return module

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """The batch of some rows of the shard's data set. `seed` is that of a training step; None in an evaluation."""
        return shard.batch(rows, seed)

    def outputs(self, module: nn.Module, batch: Batch) -> Any:
        """The result of the model for a batch."""
        found = call(module, batch)
        found = found if self.takes_parts else self.scores(found)
        if self.undone[0] and module.training:
            found = as_logits(found, self.undone[0])
        return found if batch.places is None else found[batch.places]

    def for_loss(self, outputs: Any) -> Any:
        """The outputs of an evaluation as `loss` takes them. The user's metrics get them as they are."""
        return as_logits(outputs, self.undone[1]) if self.undone[1] else outputs

    def scores(self, outputs: Any) -> Any:
        """The scores among the outputs; the outputs as they are if it is not known where those are."""
        return scores_of(outputs, self.place)

    def for_parts(self, results: Callable[[], Sequence[Any]]) -> Task:
        """The task for a model with these results, in a training and in an evaluation. Raises ConfigError."""
        several = [each for each in results() if not isinstance(each, Tensor)]
        idle = self.place != "" and not several
        require(not idle, f"model.scores is {self.place!r}, but the model returns a single tensor; leave it out")
        if self.place != "" or not self.takes_parts:  # a loss of the user's own may need no scores
            for each in several:
                refuse_without_scores(each, self.place, getattr(self, "classes", 0))
        other = copy(self)
        other.unpacks = bool(several) and not self.takes_parts
        return other if other.unpacks else self

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        """The mean loss of a batch, a scalar."""
        return self.compared(outputs, batch.targets)

    def compared(self, outputs: Any, targets: Tensor) -> Tensor:
        """The value of `criterion`, computed in a form that is safe on a device."""
        with flat_losses(targets):
            return self.criterion(outputs, targets)

    def logits(self, outputs: Any) -> Any:
        """The outputs as metrics and predictions take them: the scores, without a final sigmoid or softmax."""
        outputs = self.scores(outputs)
        return as_logits(outputs, self.head) if self.head and isinstance(outputs, Tensor) else outputs

    def with_heads(self, trained: Head, evaluated: Head) -> Self:
        """The same task for a model that ends with these functions, in a training and in an evaluation."""
        other = copy(self)
        other.head = None if self.head is None else evaluated
        if self.criterion is _bce and not self.takes_parts:  # it takes each probability by itself, also of a softmax
            other.undone = "sigmoid" if trained else "", "sigmoid" if evaluated else ""
        if self.criterion is functional.cross_entropy and evaluated == "softmax" and not self.takes_parts:
            other.undone = trained, evaluated
        return other

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        """Sums over a batch, by the name of their metric. An evaluation adds those of all batches.

        It divides a scalar by the number of examples, and a `ratio` by its own count. Of a ratio for each class, it
        takes the mean over the classes whose count is not 0.
        """
        return {}

    def fitted(self, module: nn.Module, batch: Batch) -> Task:
        """The task for this module, if it depends on the form of the module's outputs. Called once, with a trial."""
        return self

    def smoothed(self, amount: float) -> Task:
        """The task with smoothed labels. Raises ConfigError if its loss has none."""
        fits = self.can_smooth and self.criterion is functional.cross_entropy
        require(fits, "train.label_smoothing is set, but model.loss is not cross_entropy; leave it out")
        return self.with_criterion(partial(functional.cross_entropy, label_smoothing=amount))

    def counted(self, batch: Batch) -> Tensor | float:
        """The weight of a batch's loss in a mean over batches. Targets that are padding have none."""
        targets = batch.targets
        return (targets != PADDING).sum() if self.plain and not targets.is_floating_point() else batch.weight

    def at_once(self, shard: Shard, most: int) -> int:
        """The number of examples in a batch of an evaluation, in which `most` are usual."""
        return max(most, _OF_A_GRAPH) if isinstance(shard.dataset.store, LinkedStore) else most

    def derived(self, loss: float, dataset: Dataset, wanted: Collection[str]) -> Mapping[str, float]:
        """The metrics that follow from the mean loss. `wanted`: the names in `metrics.own`."""
        return {}

    def scored(self, outputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        """The outputs and targets of all examples, in the form that the built-in metrics take."""
        return outputs, targets

    def own_metrics(self, names: Sequence[str], outputs: Any, targets: Tensor) -> Mapping[str, float]:
        """Those of the metrics in `metrics.own` that have a meaning of their own in this task, over all examples."""
        return {}

    def users(self, shard: Shard) -> Tensor | None:
        """For metrics of rankings: the user of each example."""
        return None

    def with_criterion(self, criterion: Loss) -> Self:
        """The same task with another function for the loss."""
        other = copy(self)
        other.criterion = criterion
        return other


class WrappedTask(Task):
    """Does all that another task does. An algorithm derives from it, and replaces what it changes."""

    def __init__(self, inner: Task) -> None:
        super().__init__(inner.criterion)
        self.inner, self.separable, self.draws = inner, inner.separable, inner.draws
        self.head = inner.head

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return self.inner.arguments(kind)

    def completed(self, module: nn.Module, batch: Batch) -> nn.Module:
        return self.inner.completed(module, batch)

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        return self.inner.batch(shard, rows, seed)

    def outputs(self, module: nn.Module, batch: Batch) -> Any:
        return self.inner.outputs(module, batch)

    def scores(self, outputs: Any) -> Any:
        return self.inner.scores(outputs)

    def for_loss(self, outputs: Any) -> Any:
        return self.inner.for_loss(outputs)

    def for_parts(self, results: Callable[[], Sequence[Any]]) -> Task:
        return self._around(self.inner.for_parts(results))

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return self.inner.loss(outputs, batch)

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        return self.inner.measure(outputs, batch)

    def fitted(self, module: nn.Module, batch: Batch) -> Task:
        return self._around(self.inner.fitted(module, batch))

    def smoothed(self, amount: float) -> Task:
        return self._around(self.inner.smoothed(amount))

    def counted(self, batch: Batch) -> Tensor | float:
        return self.inner.counted(batch)

    def at_once(self, shard: Shard, most: int) -> int:
        return self.inner.at_once(shard, most)

    def derived(self, loss: float, dataset: Dataset, wanted: Collection[str]) -> Mapping[str, float]:
        return self.inner.derived(loss, dataset, wanted)

    def scored(self, outputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        return self.inner.scored(outputs, targets)

    def own_metrics(self, names: Sequence[str], outputs: Any, targets: Tensor) -> Mapping[str, float]:
        return self.inner.own_metrics(names, outputs, targets)

    def users(self, shard: Shard) -> Tensor | None:
        return self.inner.users(shard)

    def with_criterion(self, criterion: Loss) -> Self:
        return self._around(self.inner.with_criterion(criterion))

    def with_heads(self, trained: Head, evaluated: Head) -> Self:
        return self._around(self.inner.with_heads(trained, evaluated))

    def _around(self, inner: Task) -> Self:
        other = copy(self)
        other.inner, other.criterion, other.head = inner, inner.criterion, inner.head
        return other


class AugmentedTask(WrappedTask):
    """Changes the inputs of another task in training. An evaluation sees them as they are."""

    def __init__(self, inner: Task, augment: Augment) -> None:
        super().__init__(inner)
        self.augment, self.draws = augment, True

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        batch = self.inner.batch(shard, rows, seed)
        # a store may have drawn with `seed` itself
        return batch if seed is None else replace(batch, inputs=self.augment(batch.inputs, ~seed % 2**62))
