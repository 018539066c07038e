"""Predicts a label for each pixel or token. Examples pass the model one by one, so that nothing is padded."""

from collections.abc import Callable, Collection, Mapping

import numpy as np
import torch
from torch import Tensor

from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.course.trained_models.predictions import predictions
from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.dataset import Dataset
from p2pfl.errors import require
from p2pfl.learn.tasks.task import WrappedTask
from p2pfl.results.inference.new_examples import new_examples, stored_examples

__all__ = ["mask_chances", "pixel_predictions", "token_predictions"]

_Columns = Mapping[str, Collection[object]]
_Notes = tuple[str, ...]


def mask_chances(outputs: Tensor, trained: TrainedModel) -> Tensor:
    """The probability of each pixel in a batch of masks, in the shape of the labels."""
    return (outputs.squeeze(1) if outputs.dim() > len(trained.kind.targets) + 1 else outputs).sigmoid()


def pixel_predictions(source: str, trained: TrainedModel) -> PredictedRows:
    """The arrays of the file with the predictions. Raises ConfigError."""
    classes, targets = trained.kind.classes, trained.kind.targets

    def said(outputs: Tensor) -> Tensor:
        if not classes:
            return mask_chances(outputs[None], trained)[0].gt(0.5).byte()
        logits = _classes_last(outputs, trained, len(targets) - (len(targets) > 2 and targets[0] == 1))
        found = logits[..., 0] > 0 if logits.shape[-1] == 1 else logits.argmax(-1)
        return found.byte() if len(classes) <= 256 else found

    found, cells, notes = _each(source, trained, said)
    arrays = {name: np.array(list(values)) for name, values in cells.items()} | {
        "predicted": torch.stack(found).numpy()
    }
    arrays |= {"classes": np.array(classes)} if classes else {}
    return PredictedRows(cells, {}, np.ones(len(found), np.bool_), notes, arrays)


def token_predictions(source: str, trained: TrainedModel) -> PredictedRows:
    """A row for each token. Raises ConfigError."""
    found, _, notes = _each(source, trained, lambda outputs: _classes_last(outputs, trained, 1))
    rows = [row for row, logits in enumerate(found) for _ in logits]
    places = [place for logits in found for place in range(len(logits))]
    columns = predictions(torch.cat(found), trained.kind.classes)
    return PredictedRows({"row": rows, "token": places}, columns, np.ones(len(rows), np.bool_), notes)


def _each(
    source: str, trained: TrainedModel, kept: Callable[[Tensor], Tensor]
) -> tuple[list[Tensor], _Columns, _Notes]:
    """The result of `kept` for the outputs of each example, the columns that tell the examples apart, and notes."""
    cells: _Columns
    if trained.kind.fields:
        dataset, notes = stored_examples(source, trained)
        rows = dataset.test_indices.sort().values
        cells = {"row": rows.tolist()}
    else:
        examples = new_examples(source, trained)
        rows, cells, notes = torch.arange(len(examples.x)), examples.cells, examples.notes
        dataset = Dataset(source, examples.x.long() if trained.kind.codes else examples.x, rows, (), rows[:0], rows)
    model, shard, found = trained.model, dataset.test, []
    with model.using(trained.params, training=False, seed=0), torch.no_grad():
        for row in torch.split(rows, 1):
            outputs = model.task.scores(model.task.outputs(model.module, model.task.batch(shard, row, None)))
            require(isinstance(outputs, Tensor) and outputs.shape[:1] == (1,), _unreadable(trained))
            found.append(kept(model.task.logits(outputs)[0]))
    return found, cells, notes


def _classes_last(outputs: Tensor, trained: TrainedModel, axes: int) -> Tensor:
    """The logits of an example whose places have so many axes. The last axis has the classes, or a single logit."""
    task, count = trained.model.task, len(trained.kind.classes)
    while isinstance(task, WrappedTask):
        task = task.inner
    outputs = outputs[..., None] if outputs.dim() == axes else outputs
    order = (0, -1) if getattr(task, "axis", -1) == 1 else (-1, 0)
    sizes = (count, 1) if count <= 2 else (count,)
    fitting = [axis for axis in order if outputs.dim() == axes + 1 and outputs.shape[axis] in sizes]
    require(bool(fitting), _unreadable(trained))
    return outputs.movedim(fitting[0], -1)


def _unreadable(trained: TrainedModel) -> str:
    name = trained.config.model.name
    return f"model.name {name!r} does not return one tensor with the logits of each place; use p2pfl.load_run in Python"
