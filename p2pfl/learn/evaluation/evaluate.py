"""Evaluation of a flat vector on a set of examples: loss, accuracy and the metrics that `metrics.own` names."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from p2pfl.data.dataset import Batch, Dataset, Shard
from p2pfl.data.tokens import PADDING
from p2pfl.learn.evaluation.answers import measure_answers
from p2pfl.learn.evaluation.metrics import measure
from p2pfl.learn.evaluation.outputs import evaluated_batches, joined, on_host
from p2pfl.learn.evaluation.probe import probes
from p2pfl.learn.model import Model
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import OF_ANSWERS, OF_TOKENS, PROBE
from p2pfl.learn.tasks.task import LOSSES, Task

__all__ = ["Evaluation", "evaluate"]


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

    The model's task says which metrics there are. `own` has the names and paths of further ones; for most of these, the
    outputs of all examples are kept in memory at once. Raises ConfigError if the vector does not fit.
    """
    if not len(shard):
        return Evaluation(math.nan, None, 0)
    task, whole, shard, sums = model.task, shard.dataset, shard.shifted(), _Sums()
    of_outputs = [name for name in own if name not in OF_TOKENS and not PROBE.fullmatch(name)]
    kept: list[tuple[Any, Tensor]] = []
    with model.using(params, training=False, seed=0), torch.no_grad():
        for batch in evaluated_batches(model, shard, batch_size):
            outputs = task.outputs(model.module, batch)
            sums.add(task, outputs, batch)
            if of_outputs:
                kept.append((on_host(outputs), batch.targets.cpu()))
    loss, means = sums.means()
    accuracy = means.pop("accuracy", None)
    found = means | dict(task.derived(loss, shard.dataset, own))
    if of_outputs:
        outputs, y = _unscaled(shard.dataset, *joined(kept))
        of_task = task.own_metrics(of_outputs, logits := task.logits(outputs), y)
        found, of_outputs = found | dict(of_task), [name for name in of_outputs if name not in of_task]
        with seeded(0):
            for name in of_outputs:
                given = (outputs, y) if ":" in name else task.scored(logits, sums.without_ignored(y))
                found |= measure((name,), *given, task.users(shard))
    if set(own) & set(OF_ANSWERS):
        with model.using(params, training=False, seed=0), torch.no_grad():
            found |= measure_answers(own, model.module, shard, batch_size)
    if probed := [name for name in own if PROBE.fullmatch(name)]:
        with model.using(params, training=False, seed=0), torch.no_grad():
            found |= probes(probed, model.module, whole, shard, batch_size)
    return Evaluation(loss, accuracy, len(shard), found)


class _Sums:
    """Adds up the losses and the measures of batches. They are read at the end, so that none waits for a device."""

    def __init__(self) -> None:
        self._losses: list[Tensor] = []
        self._weights: list[Tensor] = []
        self._measured: dict[str, Tensor] = {}
        self._examples = 0.0
        self.ignored = PADDING  # the class that the loss leaves out

    def without_ignored(self, targets: Tensor) -> Tensor:
        """The targets with padding in place of the class that the loss leaves out."""
        return targets if self.ignored == PADDING else targets.masked_fill(targets == self.ignored, PADDING)

    def add(self, task: Task, outputs: Any, batch: Batch) -> None:
        divisor = LossDivisor()
        with nullcontext() if task.plain and task.criterion in LOSSES.values() else divisor:
            loss = task.loss(task.for_loss(outputs), batch)
        weight = task.counted(batch) if divisor.value is None else divisor.value
        self.ignored = divisor.ignored
        batch = replace(batch, targets=self.without_ignored(batch.targets))
        self._losses.append(loss)
        self._weights.append(weight.float() if isinstance(weight, Tensor) else loss.new_full((), weight).float())
        self._examples += batch.weight
        for name, value in task.measure(task.scores(outputs), batch).items():
            self._measured[name] = self._measured[name] + value if name in self._measured else value

    def means(self) -> tuple[float, dict[str, float]]:
        """The mean loss, and the metrics that are defined; see `Task.measure`."""
        losses, weights = (torch.stack(each).cpu().tolist() for each in (self._losses, self._weights))
        total = sum(loss * weight for loss, weight in zip(losses, weights, strict=True) if weight)
        found = {}
        for name, value in self._measured.items():
            values = torch.as_tensor(value).cpu().double()
            sums, counts = values.reshape(2, -1).tolist() if values.dim() else ([values.item()], [self._examples])
            if ratios := [each / count for each, count in zip(sums, counts, strict=True) if count]:
                found[name] = sum(ratios) / len(ratios)
        return total / sum(weights) if any(weights) else math.nan, found


class LossDivisor(TorchFunctionMode):
    """Notes the first mean of `cross_entropy` or `nll_loss` that is computed while it is active.

    Torch divides it by the class weights of the targets, without those that are `ignore_index`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.value: Tensor | None = None
        self.ignored = PADDING

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        named = kwargs or {}  # both functions pass on all but their first two arguments by name
        found = func(*args, **named)
        of_classes = func in (functional.cross_entropy, functional.nll_loss) and not args[1].is_floating_point()
        if of_classes and self.value is None and named["reduction"] == "mean":
            self.ignored, weights = named["ignore_index"], named["weight"]
            counts = args[1] != self.ignored
            self.value = (counts if weights is None else weights[args[1] * counts] * counts).sum()
        return found


def _unscaled(dataset: Dataset, outputs: Any, y: Tensor) -> tuple[Any, Tensor]:
    """The targets in the label's own units, and the outputs too if they are one number for each target."""
    predicts = isinstance(outputs, Tensor) and outputs.numel() == y.numel()
    return dataset.in_label_units(outputs) if predicts else outputs, dataset.in_label_units(y)
