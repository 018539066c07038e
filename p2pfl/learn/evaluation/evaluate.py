"""Evaluation of a flat vector on a set of examples: loss, accuracy and the metrics that `metrics.own` names."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import mul
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.tokens import PADDING
from p2pfl.learn.evaluation.answers import measure_answers
from p2pfl.learn.evaluation.metrics import measure
from p2pfl.learn.model import LOSSES, Model
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import OF_ANSWERS, OF_TOKENS

__all__ = ["Evaluation", "evaluate"]

_MAX_LOGITS = 2**25  # in a batch: a language model has one for each token of the vocabulary, at each place


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Means over the examples, or over the tokens if targets are tokens.

    Where the label is scaled, `loss` is that of the scaled label, as in training. All others are in the label's units.
    """

    loss: float  # NaN if there were no examples
    accuracy: float | None  # share of examples classified correctly; None if targets are not classes
    num_examples: int
    own: Mapping[str, float] = field(default_factory=dict)  # further metrics, over all examples at once

    @property
    def figures(self) -> dict[str, float]:
        """The metrics that are finite numbers, by name."""
        found = {"accuracy": self.accuracy, "loss": self.loss, **self.own}
        return {name: value for name, value in found.items() if value is not None and math.isfinite(value)}


def evaluate(params: Tensor, model: Model, shard: Shard, batch_size: int = 512, own: Sequence[str] = ()) -> Evaluation:
    """Loss and accuracy of `params` on `shard`, in batches and without gradients. Does not change `params`.

    Outputs with one column are the logit of the second of two classes. Accuracy is None if the outputs are not a
    tensor, or if their shape is not (examples, classes). `own` has the names and paths of further metrics; for these,
    the outputs of all examples are kept in memory at once. A regression has `rmse` without this. Raises ConfigError if
    the vector does not fit.
    """
    if shard.dataset.vocabulary and len(shard) and set(own) & set(OF_TOKENS):
        return _of_language(params, model, shard, batch_size, own)
    shard = shard.shifted()
    if shard.dataset.vocabulary:
        batch_size = max(1, min(batch_size, _MAX_LOGITS // (shard.dataset.vocabulary * shard.dataset.y.shape[1])))
    kept: list[tuple[Any, Tensor]] = []
    losses: list[Tensor] = []  # read at the end, so that no batch waits for an accelerator
    counts: list[Tensor] = []  # of each batch: its weight, its correct classes, and its targets that are classes
    with model.using(params, training=False, seed=0), torch.no_grad():
        for rows in torch.split(shard.indices, batch_size) if len(shard) else ():
            x, y = shard.dataset.batch(rows)
            outputs = model.module(x)
            known = (y != PADDING).sum()
            share = known if shard.dataset.vocabulary else known.new_full((), len(y))
            losses.append(model.loss(outputs, y))
            if own:
                kept.append((tree_map(_on_host, outputs), y.cpu()))
            said = _classes(outputs, y, len(shard.dataset.classes))
            counts += (share, *(known.new_zeros(2) if said is None else ((said == y).sum(), known)))
    if not losses:
        return Evaluation(math.nan, None, 0)
    counted = torch.stack(counts).cpu().view(-1, 3)
    weight, correct, targets = counted.sum(0).tolist()
    loss = sum(map(mul, torch.stack(losses).cpu().tolist(), counted[:, 0].tolist()))
    found: dict[str, float] = {}
    if model.loss is LOSSES["mse"] and shard.dataset.y.is_floating_point():
        _, divisor = shard.dataset.label_scale or (0.0, 1.0)
        found["rmse"] = math.sqrt(loss / weight) * divisor
    if own:
        parts, labels = zip(*kept, strict=True)
        outputs, y = _unscaled(shard.dataset, tree_map(_joined, *parts), torch.cat(labels))
        users = shard.dataset.x[shard.indices, 0].cpu() if shard.dataset.sizes else None
        with seeded(0):
            found |= measure(own, outputs, y, users)
    return Evaluation(loss / weight, correct / targets if targets else None, len(shard), found)


def _of_language(params: Tensor, model: Model, shard: Shard, batch_size: int, own: Sequence[str]) -> Evaluation:
    """An evaluation with the metrics of language models, which keep no outputs in memory."""
    usual = evaluate(params, model, shard, batch_size, [name for name in own if name not in OF_TOKENS])
    found = dict(usual.own)
    if "perplexity" in own and usual.loss < math.log(sys.float_info.max):
        found["perplexity"] = math.exp(usual.loss)
    if set(own) & set(OF_ANSWERS):
        with model.using(params, training=False, seed=0), torch.no_grad():
            found |= measure_answers(own, model.module, shard, batch_size)
    return replace(usual, own=found)


def _classes(outputs: Any, y: Tensor, classes: int) -> Tensor | None:
    """The predicted classes; None if the outputs are not predictions of classes."""
    if y.is_floating_point() or not isinstance(outputs, Tensor):
        return None
    if outputs.numel() == y.numel():
        return (outputs.reshape(y.shape) > 0).long() if classes <= 2 else None
    if outputs.dim() < 2 or outputs[:, 0].shape != y.shape:
        return None
    return outputs.argmax(dim=1)


def _unscaled(dataset: Dataset, outputs: Any, y: Tensor) -> tuple[Any, Tensor]:
    """The targets in the label's own units, and the outputs too if they are one number for each target."""
    predicts = isinstance(outputs, Tensor) and outputs.numel() == y.numel()
    return dataset.in_label_units(outputs) if predicts else outputs, dataset.in_label_units(y)


def _on_host(part: Any) -> Any:
    return part.cpu() if isinstance(part, Tensor) else part


def _joined(*parts: Any) -> Any:
    """One part of the outputs of all batches: concatenated if it has one entry for each example, otherwise a list."""
    by_example = all(isinstance(part, Tensor) and part.dim() > 0 for part in parts)
    return torch.cat(parts) if by_example else list(parts)
