"""The outputs of a model for all examples of a shard, without gradients."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Shard
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ComputeError
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.model import LOSSES, Model
from p2pfl.learn.prototypes import record_inputs
from p2pfl.modules.paths import layer_named
from p2pfl.modules.pytrees import tree_map

__all__ = ["Outputs", "evaluated_batches", "joined", "on_host", "outputs_for", "predictions_of"]


class Outputs(NamedTuple):
    """The outputs of a model, with a row for each example, in host memory."""

    values: Any
    targets: Tensor
    features: Tensor | None = None  # the inputs of the layer that was asked for


def evaluated_batches(model: Model, shard: Shard, most: int = 512) -> Iterator[Batch]:
    """The batches in which a shard is evaluated, in its order."""
    shard = shard.shifted()
    for rows in torch.split(shard.indices, model.task.at_once(shard, most)) if len(shard) else ():
        yield model.task.batch(shard, rows, None)


def outputs_for(
    params: Tensor, model: Model, shard: Shard, features: str = "", training: tuple[Iterable[Batch], int] | None = None
) -> Outputs:
    """The outputs for a shard that has examples. `features`: the name of a layer, whose inputs are wanted too.

    `training`: batches of the shard and a seed, to run the model as in a training, with dropout and batch statistics.
    """
    parts: list[tuple[Any, Tensor]] = []
    seen: list[Tensor] = []
    kept: list[Tensor] = []
    batches, seed = training or (evaluated_batches(model, shard), 0)
    params = params if training is None else params.clone()  # a training changes running statistics
    with model.using(params, training=training is not None, seed=seed), torch.no_grad(), ExitStack() as hooks:
        if features:
            hooks.enter_context(record_inputs(layer_named(model.module, features), seen))
        for batch in batches:
            parts.append((on_host(model.task.outputs(model.module, batch)), batch.targets.cpu()))
            if features and not seen:
                raise ComputeError(f"the model does not call its layer {features!r}, so it has no features there")
            if features:
                kept.append((seen[-1] if batch.places is None else seen[-1][batch.places]).cpu())
                seen.clear()
    return Outputs(*joined(parts), _padded(kept, 0) if features else None)


def on_host(outputs: Any) -> Any:
    """Outputs with all their tensors in host memory."""
    return tree_map(lambda part: part.cpu() if isinstance(part, Tensor) else part, outputs)


def joined(batches: Sequence[tuple[Any, Tensor]]) -> tuple[Any, Tensor]:
    """The outputs and the targets of several batches as those of one. Uneven lengths are padded."""
    outputs, targets = zip(*batches, strict=True)
    return tree_map(_joined, *outputs), _padded(targets, PADDING)


def _joined(*parts: Any) -> Any:
    """One part of the outputs of all batches: concatenated if it has one entry for each example, otherwise a list."""
    by_example = all(isinstance(part, Tensor) and part.dim() > 0 for part in parts)
    return _padded(parts, 0) if by_example else list(parts)


def _padded(parts: Sequence[Tensor], fill: int) -> Tensor:
    shape = [max(sizes) for sizes in zip(*(part.shape[1:] for part in parts), strict=True)]
    whole = parts[0].new_full((sum(map(len, parts)), *shape), 0 if parts[0].dtype == torch.uint8 else fill)
    for place, part in zip(torch.split(whole, [*map(len, parts)]), parts, strict=True):
        place[tuple(map(slice, part.shape))] = part
    return whole


def predictions_of(params: Tensor, model: Model, shard: Shard) -> Predictions:
    """Predict the rows of a shard, which has some. Numbers are in the label's own units.

    Raises ComputeError if the outputs are neither one logit for each class nor one number for each target.
    """
    dataset, rows, classes = shard.dataset, len(shard), len(shard.dataset.classes)
    outputs, y, _ = outputs_for(params, model, shard)
    outputs = model.task.logits(outputs)
    if isinstance(outputs, Tensor):
        outputs = outputs.double()
        if y.is_floating_point() and outputs.numel() == y.numel() and model.loss is not LOSSES["bce"]:
            numbers = (dataset.in_label_units(each).reshape(rows, -1).numpy() for each in (outputs, y.double()))
            return Predictions(next(numbers), next(numbers), shard.row_units)
        if classes == 2 and outputs.numel() == rows:  # the logit of the second class
            outputs = torch.stack([outputs.new_zeros(rows), outputs.reshape(rows)], dim=1)
        if classes > 1 and y.dim() == 1 and outputs.shape == (rows, classes):
            return Predictions(outputs.numpy(), y.long().numpy(), shard.row_units)
    raise ComputeError("the model's outputs are neither one logit for each class nor one number for each target")
