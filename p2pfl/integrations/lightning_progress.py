"""Reads and moves the counts of a Lightning trainer, and the schedules that follow them."""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

from p2pfl.script.local.optimizer_state import step_scheduler

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

__all__ = [
    "advance", "call_after_advance", "epoch_steps", "epochs_at", "finetunings", "library_of", "move_schedules",
    "replace_attribute", "set_counts", "skip_epochs", "skip_steps", "stepped_schedules",
]  # fmt: skip


def library_of(trainer: Trainer) -> ModuleType:
    """The one of Lightning's two packages that the trainer is from."""
    is_standalone = any(each.__module__.startswith("pytorch_lightning.") for each in type(trainer).__mro__)
    return import_module("pytorch_lightning" if is_standalone else "lightning.pytorch")


def replace_attribute(owner: object, name: str, value: object, undo: ExitStack) -> None:
    """Replace a field or a method of one object, until `undo` closes."""
    if name in vars(owner):
        undo.callback(setattr, owner, name, getattr(owner, name))
    else:
        undo.callback(delattr, owner, name)
    setattr(owner, name, value)


def call_after_advance(loop: Any, action: Callable[[], None], undo: ExitStack) -> None:
    """Call `action` after each batch or epoch of a loop. Lightning has no hook that comes after all others."""
    end_advance = loop.on_advance_end

    def end_and_act(*arguments: object) -> None:
        end_advance(*arguments)
        action()

    replace_attribute(loop, "on_advance_end", end_and_act, undo)


def finetunings(trainer: Any) -> list[Any]:
    """The callbacks that unfreeze layers at some epoch."""
    return [each for each in trainer.callbacks if isinstance(each, library_of(trainer).callbacks.BaseFinetuning)]


def epoch_steps(trainer: Trainer) -> int | None:
    """None if the loader has no length, or the module steps its optimizers as it likes."""
    batches = trainer.num_training_batches
    if batches in (0, math.inf) or not trainer.lightning_module.automatic_optimization:
        return None
    return math.ceil(batches / trainer.accumulate_grad_batches)


def epochs_at(trainer: Trainer, epoch_steps: int, step: int) -> int:
    """The whole epochs before a step. Those of the epoch under way do not count, since Lightning will end it."""
    batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
    under_way = math.ceil(batches / trainer.accumulate_grad_batches) % epoch_steps
    return (step - under_way) // epoch_steps


def advance(tracker: object, count: int) -> None:
    """Add to each of its counts, such as `ready` and `completed`. Lightning 2.4 has no `increment_by`."""
    for name, value in vars(tracker).items():
        setattr(tracker, name, value + count)


def set_counts(tracker: object, count: int) -> None:
    """Give all its counts this value."""
    vars(tracker).update(dict.fromkeys(vars(tracker), count))


def skip_epochs(trainer: Trainer, epochs: int) -> None:
    """Count epochs as done. A layer that one of them would have unfrozen must not stay frozen."""
    progress: Any = trainer.fit_loop.epoch_progress
    for _ in range(epochs):
        under_way = progress.current.started - progress.current.completed  # its start has had its hooks
        progress.current.completed += under_way
        for finetuning in finetunings(trainer):
            finetuning.on_train_epoch_start(trainer, trainer.lightning_module)
        progress.current.completed -= under_way
        advance(progress.total, 1)
        advance(progress.current, 1)


def skip_steps(trainer: Trainer, steps: int) -> None:
    """Count steps of the optimizer as done."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        advance(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    else:
        advance(loop.manual_optimization.optim_step_progress.total, steps)
    loop._batches_that_stepped += steps  # the step that loggers show


def stepped_schedules(trainer: Trainer) -> list[Any]:
    """The configurations of the schedulers that Lightning steps, and without a metric."""
    if not trainer.lightning_module.automatic_optimization:
        return []
    return [config for config in trainer.lr_scheduler_configs if not config.reduce_on_plateau]


def move_schedules(trainer: Trainer, interval: str, known: int, target: int) -> None:
    """Move those of `stepped_schedules` that step after each `interval`."""
    for config in stepped_schedules(trainer):
        if config.interval == interval:
            step = partial(trainer.lightning_module.lr_scheduler_step, config.scheduler, None)
            step_scheduler(config.scheduler, known // config.frequency, target // config.frequency, step)
