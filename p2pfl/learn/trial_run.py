"""Runs a module on one batch, to find its task and to explain why it cannot take the data."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.data.dataset import Batch
from p2pfl.errors import ConfigError, UserError
from p2pfl.learn.seeded import drawn_from, seeded
from p2pfl.learn.tasks.calling import WatchedFields, call, refuse_unused
from p2pfl.learn.tasks.heads import heads_of
from p2pfl.learn.tasks.task import Task

__all__ = ["explained_failures", "tried_task"]


def tried_task(module: nn.Module, task: Task, batch: Batch) -> tuple[Task, bool, bool]:
    """Run one batch in training and one in evaluation mode.

    Returns the task for this module, and whether each of the two drew random numbers.
    """

    def results() -> list[Any]:
        with explained_failures(module, batch):
            return [call(module.train(training), batch) for training in (True, False)]

    with seeded(0), torch.no_grad():
        task = task.for_parts(results)
    with seeded(0), torch.no_grad():
        with explained_failures(module.train(), batch):
            task = task.fitted(module, batch)
        drew, (samples, outputs) = _draws(module.train(), task, batch)[0], _draws(module.eval(), task, batch)
        if any(heads := heads_of(outputs, lambda training: _draws(module.train(training), task, batch)[1])):
            task = task.with_heads(*heads)
        if type(batch.inputs) is dict and not batch.graph:
            refuse_unused(module, _unread(module, task, batch))
        return task, drew, samples


def _unread(module: nn.Module, task: Task, batch: Batch) -> list[str]:
    """The fields that neither the module nor the task looks at, in a training."""
    fields = WatchedFields(batch.inputs)
    watching = replace(batch, inputs=fields)
    try:
        task.loss(task.outputs(module.train(), watching), watching)
    except Exception:  # noqa: BLE001 - the same batch has passed as a plain dict, so the code takes only that
        return []
    finally:
        module.eval()
    return [name for name in fields.unread if name not in batch.optional]


@contextmanager
def explained_failures(module: nn.Module, batch: Batch) -> Iterator[None]:
    """Raise ConfigError for any failure of the block, in which a module or its loss is tried on a batch."""
    try:
        yield
    except Exception as error:
        if isinstance(error, UserError) and not isinstance(batch.inputs, Tensor):
            raise
        reason = (str(error) or type(error).__name__).splitlines()[0]
        when, x, y = "" if module.training else " in an evaluation", batch.inputs, batch.targets
        examples = f"of shape {tuple(x.shape[1:])}" if isinstance(x, Tensor) else f"in a {type(x).__name__}"
        mend = "change model, model.loss or data.source"
        if isinstance(x, Mapping):
            examples = f"with the fields {', '.join(map(str, x))}"
            mend = f"name the parameters of forward after the fields, list unused fields in data.drop, or {mend}"
        raise ConfigError(
            f"model {type(module).__name__} or its loss cannot take examples {examples} and targets of {y.dtype} "
            f"{tuple(y.shape[1:])}{when} ({reason}); {mend}"
        ) from error


def _draws(module: nn.Module, task: Task, batch: Batch) -> tuple[bool, Any]:
    """Whether the outputs and their loss draw random numbers, and the scores."""
    with drawn_from() as drawn:
        with explained_failures(module, batch):
            value = task.loss(outputs := task.outputs(module, batch), batch)
        if not isinstance(value, Tensor):
            raise ConfigError(
                f"model.loss returns a {type(value).__name__}; it must return a tensor, the batch's mean loss"
            )
        if value.dim() != 0:
            raise ConfigError(
                f"model.loss returns a tensor of shape {tuple(value.shape)}; it must return the batch's mean, a scalar"
            )
    return drawn[0], task.scores(outputs)
