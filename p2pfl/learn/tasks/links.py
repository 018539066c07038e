"""The task of links: the relation between two nodes, or that they have none."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.linked import NO_LINK
from p2pfl.learn.metrics.definitions import METRICS
from p2pfl.learn.tasks.task import Loss, Task
from p2pfl.learn.tasks.usual import ClassificationTask

__all__ = ["LinksTask"]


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
