"""The tasks that find a span in a text or write another text, and two that learn from texts without labels.

A text is one field of tokens that count from 1. Other numbers are padding.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.dataset import Batch, Shard
from p2pfl.data.schema import DataSchema
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError
from p2pfl.learn.metrics.definitions import f1_parts
from p2pfl.learn.tasks.many import TaggingTask
from p2pfl.learn.tasks.task import Task, WrappedTask

__all__ = ["RestoringTask", "SequencesTask", "SpansTask", "tokens_of"]

_HIDDEN = 0.15  # share of the words, as in BERT


def tokens_of(batch: Batch) -> Tensor:
    """The texts (examples, places) of a batch. Raises ConfigError unless its inputs are one field of tokens."""
    inputs = batch.inputs if isinstance(batch.inputs, Mapping) else {"x": batch.inputs}
    fields = [value for name, value in inputs.items() if name not in batch.optional]
    tokens = fields[0]
    if len(fields) > 1 or not isinstance(tokens, Tensor) or tokens.dtype != torch.int64 or tokens.dim() != 2:
        raise ConfigError("data.source must give one tensor of tokens for each text; list other fields in data.drop")
    return tokens


def _previous(targets: Tensor) -> Tensor:
    """The token before each target; 0 at the start, and in place of padding."""
    return functional.pad(targets[:, :-1].clamp(min=0), (1, 0))


class SpansTask(Task):
    """Predicts the first and the last place of an answer, by two logits for each token: (examples, places, 2)."""

    usual_loss = "cross_entropy"

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return {**super().arguments(kind), "outputs": 2, "per_token": True}

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return self.compared(outputs, batch.targets.long())  # the places are the classes of both ends

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        """The predicted span has the most likely start, and the most likely end that is not before it."""
        start, (first, last) = outputs[..., 0].argmax(1), batch.targets.T
        before = torch.arange(outputs.shape[1], device=start.device) < start[:, None]
        end = outputs[..., 1].masked_fill(before, -torch.inf).argmax(1)
        common = (end.minimum(last) - start.maximum(first) + 1).clamp(min=0)
        f1 = torch.div(*f1_parts(last - first + 1, end - start + 1, common))
        return {"accuracy": ((start == first) & (end == last)).sum(), "span_f1": f1.sum()}


class SequencesTask(TaggingTask):
    """Predicts each token of a second text from the first, and from the true tokens before it."""

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        batch = shard.batch(rows, seed)
        return Batch({"0": tokens_of(batch), "1": _previous(batch.targets)}, batch.targets, batch.weight)


class RestoringTask(WrappedTask):
    """Hides 15 % of the words of another task's texts, and at least one. It does not use their labels.

    The method `fill` of the model predicts the hidden words. With `whole`, its method `restore` writes the whole text.
    """

    def __init__(self, inner: Task, hiding: int, *, whole: bool) -> None:
        """`hiding`: the token that takes the place of a word."""
        super().__init__(inner)
        self._hiding, self._whole = hiding, whole

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        tokens = tokens_of(shard.batch(rows, seed))
        draws = torch.rand(tokens.shape, generator=torch.Generator().manual_seed(seed or 0)).to(tokens.device)
        draws = draws.masked_fill(tokens <= 0, 2.0)
        hidden = draws <= draws.amin(1, keepdim=True).clamp(_HIDDEN, 1.0)
        targets = tokens.where(tokens > 0 if self._whole else hidden, PADDING)
        return Batch(tokens.masked_fill(hidden, self._hiding), targets, len(rows))

    def outputs(self, module: Any, batch: Batch) -> Any:
        return module.restore(batch.inputs, _previous(batch.targets)) if self._whole else module.fill(batch.inputs)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return functional.cross_entropy(outputs.flatten(0, 1), batch.targets.flatten())

    def counted(self, batch: Batch) -> Tensor:
        return (batch.targets != PADDING).sum()
