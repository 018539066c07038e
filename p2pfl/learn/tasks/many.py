"""The tasks with many labels for each example: a class for each token or pixel, or labels that are each yes or no.

Dice and IoU come from the counts over all examples of an evaluation, and are the mean over the classes that are either
predicted or present. With two classes they are those of the second, as for `f1`.
"""

from collections.abc import Mapping
from copy import copy
from typing import Any

from torch import Tensor, nn

from p2pfl.data.dataset import Batch, Shard
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.small_graphs import SmallGraphs
from p2pfl.data.tokens import PADDING
from p2pfl.learn.metrics.definitions import f1_parts
from p2pfl.learn.tasks.task import LOSSES, Loss, Task, ratio
from p2pfl.learn.tasks.usual import ClassificationTask

__all__ = ["MasksTask", "MultiLabelTask", "SegmentationTask", "TaggingTask"]

_MAX_LOGITS = 2**22  # in a batch of an evaluation; the activations behind each are many times as large


def _at_once(shard: Shard, most: int, classes: int) -> int:
    return max(1, min(most, _MAX_LOGITS // (classes * shard.dataset.y[0].numel())))


class TaggingTask(ClassificationTask):
    """Predicts a class for each token. Negative targets are ignored."""

    axis = -1
    """The axis of the outputs that has the classes, if both fit."""

    def fitted(self, module: nn.Module, batch: Batch) -> Task:
        outputs, other = self.outputs(module, batch), copy(self)
        other.axis = -self.axis
        fits = [each._aligned(outputs, batch.targets) is not None for each in (self, other)]
        return other if fits == [False, True] else self

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        usual = getattr(self.criterion, "func", self.criterion)
        takes_classes_first = usual is LOSSES["cross_entropy"] or type(usual) in (nn.CrossEntropyLoss, nn.NLLLoss)
        if usual is LOSSES["bce"]:
            known = batch.targets >= 0
            return self.criterion(outputs.reshape(known.shape)[known], batch.targets[known])
        if not takes_classes_first or (found := self._aligned(outputs, batch.targets)) is None:
            return self.compared(outputs, batch.targets)
        logits, targets = found
        return self.compared(logits, targets.masked_fill(targets < 0, getattr(usual, "ignore_index", PADDING)))

    def counted(self, batch: Batch) -> Tensor:
        return (batch.targets >= 0).sum()

    def at_once(self, shard: Shard, most: int) -> int:
        return _at_once(shard, most, self.classes)

    def said(self, outputs: Any, targets: Tensor) -> Tensor | None:
        if isinstance(outputs, Tensor) and outputs.numel() == targets.numel():
            return super().said(outputs, targets)
        found = self._aligned(outputs, targets)
        return None if found is None else found[0].argmax(1).view_as(targets)

    def scored(self, outputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        if isinstance(outputs, Tensor) and outputs.numel() == targets.numel():
            outputs = outputs.reshape(-1)
        elif (found := self._aligned(outputs, targets)) is not None:
            outputs = found[0].movedim(1, -1).flatten(0, -2)
        return super().scored(outputs, targets.flatten())

    def _aligned(self, outputs: Any, targets: Tensor) -> tuple[Tensor, Tensor] | None:
        """Logits (examples, classes, ...) and targets (examples, ...); None if the outputs are something else."""
        if not isinstance(outputs, Tensor) or outputs.dim() < 3:
            return None
        logits = outputs.movedim(self.axis, 1)
        targets = targets.squeeze(1) if targets.dim() == logits.dim() else targets  # masks may have a channel
        return (logits, targets) if logits[:, 0].shape == targets.shape else None


class SegmentationTask(TaggingTask):
    """Predicts a class for each pixel. Negative targets are ignored."""

    axis = 1

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        said, targets = self.said(outputs, batch.targets), batch.targets
        if said is None:
            return {}
        known, hit = targets >= 0, said == targets

        def count(classes: Tensor, counts: Tensor) -> Tensor:
            places = classes.clamp(0, self.classes).flatten()  # the last is for classes that the data do not have
            found = places.new_zeros(self.classes + 1).scatter_add_(0, places, counts.flatten().long())
            return found[int(self.classes == 2) : -1]

        overlaps = _overlaps(count(targets, hit), count(said, known), count(targets, known))
        return {"accuracy": ratio(hit.sum(), known.sum()), **overlaps}


class MultiLabelTask(Task):
    """Predicts for each of several labels whether it applies, by a logit for each."""

    usual_loss = "bce"
    head = ""

    @classmethod
    def of(cls, kind: DataSchema, criterion: Loss | None, data: DataSpec) -> Task:
        return (GappedLabelsTask if cls is MultiLabelTask and SmallGraphs.describes(kind.fields) else cls)(criterion)

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        if not isinstance(outputs, Tensor) or outputs.numel() != batch.targets.numel():
            return {}
        known = ~batch.targets.isnan()
        said, true = (self.logits(outputs).reshape(known.shape) > 0) & known, batch.targets > 0.5
        return {"accuracy": ratio(((said == true) & known).sum(), known.sum()), **self._by_label(said, true)}

    def _by_label(self, said: Tensor, true: Tensor) -> Mapping[str, Tensor]:
        f1 = ratio(*f1_parts(true.sum(0), said.sum(0), (said & true).sum(0)))
        return {"f1": f1, "subset_accuracy": (said == true).all(1).sum()}


class GappedLabelsTask(MultiLabelTask):
    """Predicts several labels of whole graphs. Targets that are NaN were not measured, and count nowhere."""

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        known = ~batch.targets.isnan()
        if known.all():
            return self.criterion(outputs, batch.targets)
        logits: Tensor = outputs.reshape(known.shape)[known]
        return self.criterion(logits, batch.targets[known]) if len(logits) else logits.sum()

    def counted(self, batch: Batch) -> Tensor:
        return (~batch.targets.isnan()).sum()


class MasksTask(MultiLabelTask):
    """Predicts masks of 0 and 1, by a logit for each pixel: one mask (height, width), or several on axis 1."""

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return {**super().arguments(kind), "outputs": kind.targets[0] if len(kind.targets) > 2 else 1}

    def at_once(self, shard: Shard, most: int) -> int:
        return _at_once(shard, most, 1)

    def scored(self, outputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        fits = isinstance(outputs, Tensor) and outputs.numel() == targets.numel()
        return (_by_pixel(outputs.reshape(targets.shape)) if fits else outputs), _by_pixel(targets)

    def _by_label(self, said: Tensor, true: Tensor) -> Mapping[str, Tensor]:
        return _overlaps(*(_by_pixel(each).sum(0) for each in (said & true, said, true)))


def _by_pixel(masks: Tensor) -> Tensor:
    """Masks as (all pixels, masks of an example)."""
    return masks.movedim(1, -1).flatten(0, -2) if masks.dim() > 3 else masks.reshape(-1, 1)


def _overlaps(both: Tensor, said: Tensor, true: Tensor) -> Mapping[str, Tensor]:
    """Dice and IoU, from the pixels of each class that are predicted, present, or both."""
    return {"dice": ratio(*f1_parts(true, said, both)), "iou": ratio(both, said + true - both)}
