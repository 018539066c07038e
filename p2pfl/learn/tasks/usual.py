"""The tasks with one label for each row: a class, a relation of two nodes, numbers, a rating, or the next tokens."""

import math
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Dataset, Shard
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.linked import NO_LINK
from p2pfl.errors import require
from p2pfl.learn.metrics.definitions import METRICS
from p2pfl.learn.tasks.task import LOSSES, Loss, Task, ratio

__all__ = ["ClassificationTask", "LanguageTask", "LinksTask", "RatingsTask", "RegressionTask"]

_MAX_LOGITS = 2**25  # in a batch: a language model has one for each token of the vocabulary, at each place


class ClassificationTask(Task):
    """Predicts classes, by a logit for each on axis 1. A single logit is that of the second of two classes."""

    usual_loss = "cross_entropy"
    head = ""
    can_smooth = True

    def __init__(self, criterion: Loss | None = None, classes: int = 0) -> None:
        super().__init__(criterion)
        self.classes = classes  # 0: unknown

    @classmethod
    def of(cls, kind: DataSchema, criterion: Loss | None, data: DataSpec) -> Task:
        classes = kind.vocabulary or len(kind.classes)
        sentence = f"model.loss is 'bce', which needs two classes, but the data have {classes}"
        require(criterion is not LOSSES["bce"] or classes <= 2, f"{sentence}; set it to 'cross_entropy'")
        return cls(criterion, classes)

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        single = self.criterion in (LOSSES["bce"], LOSSES["mse"])
        return {**super().arguments(kind), "outputs": 1 if single else self.classes}

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        said = self.said(outputs, batch.targets)
        if said is None:
            return {}
        return {"accuracy": ratio((said == batch.targets).sum(), (batch.targets >= 0).sum())}

    def scored(self, outputs: Any, targets: Tensor) -> tuple[Any, Tensor]:
        known = targets >= 0
        fits = isinstance(outputs, Tensor) and outputs.shape[:1] == targets.shape
        return (outputs[known], targets[known]) if fits and not known.all() else (outputs, targets)

    def said(self, outputs: Any, targets: Tensor) -> Tensor | None:
        """The predicted classes; None if the outputs of a model with a loss of its own are something else."""
        if not isinstance(outputs, Tensor):
            return None
        if outputs.numel() == targets.numel():
            return (self.logits(outputs).reshape(targets.shape) > 0).long() if self.classes <= 2 else None
        return outputs.argmax(dim=1) if outputs.dim() > 1 and outputs[:, 0].shape == targets.shape else None


class LinksTask(ClassificationTask):
    """Classifies pairs of nodes. If there are drawn non-links, they are the first class."""

    negatives = False

    @classmethod
    def of(cls, kind: DataSchema, criterion: Loss | None, data: DataSpec) -> Task:
        task = super().of(kind, criterion, data)
        assert isinstance(task, LinksTask)
        task.negatives = kind.classes[0] == NO_LINK
        return task

    def own_metrics(self, names: Sequence[str], outputs: Any, targets: Tensor) -> Mapping[str, float]:
        """`hit_rate_K` ranks the relations of true links. With non-links, `auc` tells links from them."""
        if not isinstance(outputs, Tensor):
            return {}
        logits = outputs.reshape(len(targets), -1)
        if logits.shape[1] == 1:
            logits = torch.cat([torch.zeros_like(logits), logits], 1)
        first, found = int(self.negatives), {}
        relations, true = logits[targets >= first, first:], targets[targets >= first, None] - first
        ranks = (~(relations < relations.gather(1, true))).sum(1)  # a tie counts against the true relation
        for name in names:
            if name.startswith("hit_rate_") and ":" not in name:
                found[name] = (ranks <= int(name.rpartition("_")[2])).double().mean().item() if len(true) else math.nan
            elif name == "auc" and self.negatives:
                either = torch.stack([logits[:, 0], logits[:, 1:].logsumexp(1)], 1)
                found[name] = METRICS[name].of(either.double().numpy(), (targets > 0).long().numpy())
        return found


class LanguageTask(ClassificationTask):
    """Predicts the next token at each place. Means are over the tokens."""

    def at_once(self, shard: Shard, most: int) -> int:
        return max(1, min(most, _MAX_LOGITS // (self.classes * shard.dataset.y.shape[1])))

    def derived(self, loss: float, dataset: Dataset, wanted: Collection[str]) -> Mapping[str, float]:
        return {"perplexity": math.exp(loss)} if "perplexity" in wanted and loss < math.log(sys.float_info.max) else {}


class RegressionTask(Task):
    """Predicts numbers."""

    can_smooth = True  # the numbers may be probabilities of classes

    def derived(self, loss: float, dataset: Dataset, wanted: Collection[str]) -> Mapping[str, float]:
        _, divisor = dataset.label_scale or (0.0, 1.0)
        return {"rmse": math.sqrt(loss) * divisor} if self.criterion is LOSSES["mse"] else {}


class RatingsTask(RegressionTask):
    """Predicts the rating of an item by a user."""

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return {
            **super().arguments(kind),
            "sizes": kind.sizes,
            "mean": kind.level,
            "shared_items": len(kind.items or ()),
        }

    def users(self, shard: Shard) -> Tensor:
        return shard.dataset.x[shard.indices, 0].cpu()
