"""Turns the outputs of a network into predictions that people can read."""

import math
from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from p2pfl.course.trained_models.predicted_rows import class_columns, number_columns
from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.dataset import Batch, widened
from p2pfl.errors import ConfigError

__all__ = ["chances_of", "named_outputs", "outputs_of", "predictions"]

_BATCH = 512


def outputs_of(trained: TrainedModel, x: Tensor) -> Tensor:
    """The logits or numbers for all examples. Raises ConfigError if they are not a tensor with a row for each."""
    found = []
    with trained.model.using(trained.params, training=False, seed=0), torch.no_grad():
        for batch in torch.split(x, _BATCH):
            outputs = trained.model.task.outputs(trained.model.module, Batch(widened(batch), batch[:0], len(batch)))
            outputs = trained.model.task.scores(outputs)
            if not isinstance(outputs, Tensor) or outputs.shape[:1] != batch.shape[:1]:
                raise ConfigError(
                    f"model.name {trained.config.model.name!r} does not return one tensor with a row for each example; "
                    "set model.scores in its course, or apply it in Python, with p2pfl.load_run"
                )
            found.append(outputs)
    return trained.in_label_units(trained.model.task.logits(torch.cat(found)))


def predictions(outputs: Tensor, classes: Sequence[str]) -> dict[str, Collection[object]]:
    """Columns with the predicted class and the probability of each class; without classes, with the numbers.

    A single output is the logit of the second of two classes.
    """
    outputs = outputs.detach().double().cpu()
    return class_columns(chances_of(outputs, classes).numpy(), classes) if classes else number_columns(outputs.numpy())


def named_outputs(outputs: Tensor, trained: TrainedModel) -> dict[str, Collection[object]]:
    """The `predictions` of a network, which may have several labels."""
    if trained.kind.task != "multilabel" and not trained.config.data.targets:
        return predictions(outputs, trained.kind.classes)
    word = "probability" if trained.kind.task == "multilabel" else "predicted"
    found = predictions(outputs.sigmoid() if word == "probability" else outputs, ())
    names = [f"{word} {name}" for name in trained.config.data.targets]
    return dict(zip(names or (name.replace("predicted", word) for name in found), found.values(), strict=True))


def chances_of(outputs: Tensor, classes: Sequence[str]) -> Tensor:
    """(rows, classes) probabilities from logits. Raises ConfigError for other shapes."""
    shape = tuple(outputs.shape[1:])
    if math.prod(shape) == 1 and len(classes) <= 2:
        second = outputs.reshape(-1).sigmoid()
        return torch.stack([1 - second, second], 1)[:, -len(classes) :]
    if shape != (len(classes),):
        raise ConfigError(
            f"the model has outputs of shape {shape} for {len(classes)} classes; train it again with one output for "
            "each class (see model.parameters), or get its outputs in Python, with p2pfl.load_run"
        )
    return outputs.softmax(1)
