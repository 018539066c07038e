"""Membership inference: finds out whether an example was in a model's training set. Models fit their members better.

By the loss: S. Yeom, I. Giacomelli, M. Fredrikson, S. Jha: "Privacy Risk in Machine Learning: Analyzing the
Connection to Overfitting", CSF 2018, https://arxiv.org/abs/1709.01604.

Scores are higher for members. `auc` in scores.py measures their quality.
"""

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.dataset import Batch, Shard
from p2pfl.learn.model import Model

__all__ = ["by_loss", "confidence"]


def by_loss(model: Model, params: Tensor, shard: Shard) -> Tensor:
    """The negative cross-entropy of each example: (examples,)."""
    logits, y = _logits(model, params, shard)
    return -functional.cross_entropy(logits, y, reduction="none")


def confidence(model: Model, params: Tensor, shard: Shard) -> Tensor:
    """log p / (1 - p), which is nearly normal: p is the probability of the example's true class. (examples,)."""
    logits, y = _logits(model, params, shard)
    true = logits.gather(1, y[:, None]).squeeze(1)
    return true - logits.scatter(1, y[:, None], -torch.inf).logsumexp(1)


def _logits(model: Model, params: Tensor, shard: Shard) -> tuple[Tensor, Tensor]:
    part = shard.shifted()
    x, y = part.dataset.batch(part.indices)
    with model.using(params.clone(), training=False), torch.no_grad():
        logits: Tensor = model.task.outputs(model.module, Batch(x, y, len(y)))
    return logits.double(), y
