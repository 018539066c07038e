"""Distillation: a model learns the predictions of others on public examples, whose labels are never used."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.dataset import Batch, Shard
from p2pfl.errors import require
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks.task import Task, WrappedTask

__all__ = ["DistilledTask", "classes_of", "distilling"]


class DistilledTask(WrappedTask):
    """Trains towards the softmax of given logits by cross-entropy, which has the gradient of the KL divergence."""

    def __init__(self, inner: Task, public: Shard, logits: Tensor) -> None:
        """`logits`: (examples, classes), in the order of `public`."""
        super().__init__(inner)
        self._rows, order = public.indices.sort()
        self._wanted = logits.softmax(1)[order]

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        batch = self.inner.batch(shard, rows, seed)
        places = torch.searchsorted(self._rows, rows.cpu())
        return replace(batch, targets=self._wanted[places].to(batch.targets.device))

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return functional.cross_entropy(outputs, batch.targets)

    def counted(self, batch: Batch) -> float:
        return batch.weight


def distilling(train: TrainSpec, epochs: int, lr: float) -> TrainSpec:
    """The settings of a distillation: those of `train`, with these passes, and this rate if it is above 0."""
    return replace(train, epochs=epochs, steps=0, lr=lr or train.lr, label_smoothing=0.0, function="", tier="auto")


def classes_of(model: Model, public: Shard, algorithm: str) -> int:
    """The number of logits for a public example. Raises ConfigError if the model is no classifier of single rows."""
    dataset = public.dataset
    fits = bool(dataset.classes) and dataset.y.dim() == 1 and model.loss is functional.cross_entropy
    needs = f"course.name is {algorithm!r}, which needs one class for each example, and the loss cross_entropy"
    require(fits, f"{needs}; change data.task or model.loss, or take another algorithm")
    return len(dataset.classes)
