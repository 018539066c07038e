"""Lets the `Trainer` of Lightning train in a group or a course.

from p2pfl.integrations.lightning import FederatedCallback

Trainer(max_epochs=100, callbacks=[FederatedCallback(p2pfl.Group(peers=HOSTS))]).fit(model, loader)
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any, Unpack

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.training_loop import Evaluate
from p2pfl.integrations.exchange import Exchange, Peers
from p2pfl.integrations.pace import TrainerLength, step_scheduler
from p2pfl.integrations.versions import check_trainer
from p2pfl.modules.examples import ExampleCounter

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from torch import Tensor, nn

__all__ = ["FederatedCallback"]

log = logging.getLogger("p2pfl.app")

_MEMBERS = (  # of a Trainer, which only a restart or a validation would miss
    "fit_loop.epoch_progress.current.ready",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress.total",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._results",
    "fit_loop._combined_loader",
)


if TYPE_CHECKING:
    from lightning.pytorch import Callback
else:
    _BASES = []
    try:
        import lightning.pytorch

        _BASES += [lightning.pytorch.Callback]  # first, since an outdated pytorch_lightning may lie around
    except ImportError:
        pass
    try:
        import pytorch_lightning

        _BASES += [pytorch_lightning.Callback]
    except (ImportError, AttributeError):
        if not _BASES:
            raise

    class Callback(*_BASES):
        """Lightning comes as two packages, and each accepts only its own classes."""


class FederatedCallback(Callback):
    """Exchanges the model's weights with a group or a course after each epoch, or after every so many steps.

    The exchange comes before the epoch's validation, so scores and checkpoints are both those of the common weights.
    The step count, the epoch and the schedules follow the run's rounds. The training ends with the run, and the model
    has the final weights. So have `last.ckpt`, and the newest file of a `ModelCheckpoint` without a monitor.
    """

    def __init__(
        self,
        peers: Peers = None,
        *,
        every_steps: int | None = None,
        model: nn.Module | None = None,
        momentum: float = 0,
        bits: int = 32,
        overlap: bool = False,
        evaluate: Evaluate | None = None,
        **options: Unpack[NodeKeywords],
    ) -> None:
        """`peers`: a `Group`, which is entered for the training; one that you have entered; or the peers of a course.
        `every_steps`: steps of the optimizer between two exchanges; by default, an epoch. `model`: the part of the
        LightningModule that is shared, if it is not all of it. `momentum`, `bits` and `overlap` are for groups; see
        `Group.rounds`. The others are for courses; see `p2pfl.join`.
        """
        self._exchange = Exchange(
            peers, every_steps=every_steps, model=model, evaluate=evaluate, options=options,
            of_rounds={"momentum": momentum, "bits": bits, "overlap": overlap},
        )  # fmt: skip
        self._counter: ExampleCounter
        self._epoch_steps: int | None = None
        self._counts_epochs = False  # in place of steps, if a round is an epoch of unknown length
        self._examples = 0.0  # that this rank has trained on in the round
        self._losses: Tensor | float = 0.0  # their sum, on the device
        self._has_warned = False

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        package = _library_of(trainer).__name__.partition(".")[0]
        check_trainer(trainer, package, _MEMBERS, oldest="2.4", newest="2.6.6")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._counter = ExampleCounter((trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1))
        self._epoch_steps = _epoch_steps(trainer)
        has_epoch_rounds = self._exchange.every_steps is None
        self._counts_epochs = has_epoch_rounds and self._epoch_steps is None and trainer.max_steps == -1
        count = trainer.current_epoch if self._counts_epochs else trainer.global_step
        of_data = getattr(getattr(trainer, "datamodule", None), "tokenizer", None)
        self._exchange.begin(pl_module, self._length(trainer), count, getattr(pl_module, "tokenizer", of_data))
        self._follow_round(trainer, count)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        self._exchange.begin_batch()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        size = sum(self._counter.count(part, loader, batch_idx) for part, loader in _by_loader(trainer, batch))
        self._examples += size
        if isinstance(outputs, Mapping) and "loss" in outputs:  # Lightning has divided it by the batches of a step
            self._losses = self._losses + outputs["loss"].float().mean() * size * trainer.accumulate_grad_batches
        if not self._counts_epochs and self._exchange.is_due(trainer.global_step, ends_epoch=False):
            self._swap(trainer)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.is_last_batch:
            self.on_train_epoch_end(trainer, pl_module)
        chooses_best = any(each.monitor is not None for each in _checkpoints(trainer))
        if chooses_best and self._examples and not self._has_warned:
            self._has_warned = True
            log.warning(
                "this validation comes between two exchanges, so ModelCheckpoint may keep this site's own weights as "
                "the best; set val_check_interval to a multiple of every_steps, or leave both out"
            )

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        is_due = self._counts_epochs or self._exchange.is_due(trainer.global_step, ends_epoch=True)
        if self._examples and is_due:
            self._swap(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._examples:  # the trainer ends between two exchanges
            self._swap(trainer)
        self._exchange.load_newest()
        for checkpoint in _checkpoints(trainer):
            _save_last(checkpoint, trainer)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not self._exchange.has_begun:  # Lightning skips the training if it has no steps left
            self.on_train_start(trainer, pl_module)
        self._exchange.end()  # after `on_train_end`, in which callbacks that average put their own weights in

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._exchange.fail(exception)

    def _length(self, trainer: Trainer) -> TrainerLength:
        every = self._exchange.every_steps
        has_max_epochs = trainer.max_epochs not in (None, -1)
        has_max_steps = trainer.max_steps != -1
        if self._counts_epochs:
            epochs = trainer.max_epochs if has_max_epochs else None
            return TrainerLength(epochs, 1, depends_on_data=False, setting="max_epochs")
        limits = {}
        if has_max_steps:
            limits["max_steps"] = trainer.max_steps
        if has_max_epochs and self._epoch_steps is not None:
            limits["max_epochs"] = (trainer.max_epochs or 0) * self._epoch_steps
        setting = min(limits, key=limits.__getitem__, default="max_epochs")
        depends_on_data = has_max_steps if every is None else has_max_epochs
        return TrainerLength(limits.get(setting), every or self._epoch_steps, depends_on_data, setting)

    def _follow_round(self, trainer: Trainer, count: int) -> None:
        """Move the step count, the epoch and the schedules on to the round that begins, or stop after the last."""
        self._examples = 0.0
        self._losses = 0.0
        planned = self._exchange.planned
        if planned is None:
            trainer.should_stop = True
        elif self._counts_epochs and planned.first > count:
            _move_schedules(trainer, "epoch", count, planned.first)
            _skip_epochs(trainer, planned.first - count)
        elif not self._counts_epochs and planned.schedule > count:
            _move_schedules(trainer, "step", count, planned.schedule)
            _skip_steps(trainer, planned.first - count)
            if self._epoch_steps is not None:
                epochs_at = partial(_epochs_at, trainer, self._epoch_steps)
                _move_schedules(trainer, "epoch", epochs_at(count), epochs_at(planned.schedule))
                _skip_epochs(trainer, epochs_at(planned.first) - epochs_at(count))

    def _swap(self, trainer: Trainer) -> None:
        found = dict(trainer.callback_metrics)
        if trainer.validating:  # Lightning publishes the means of the epoch only after the validation
            found |= trainer.fit_loop.epoch_loop._results.metrics(on_step=False)["callback"]
        metrics = {name: value.item() for name, value in found.items()}
        if not metrics.keys() & {"loss", "train_loss"} and not isinstance(self._losses, float):
            metrics["loss"] = float(self._losses) / self._examples
        count = trainer.global_step
        if self._counts_epochs:
            count = trainer.fit_loop.epoch_progress.current.ready
        mean = partial(trainer.strategy.reduce, reduce_op="mean")
        examples = self._counter.of_site(self._examples, mean, trainer.strategy.root_device)
        self._exchange.exchange(count, examples, metrics)
        self._follow_round(trainer, count)


def _library_of(trainer: Trainer) -> ModuleType:
    is_standalone = any(each.__module__.startswith("pytorch_lightning.") for each in type(trainer).__mro__)
    return import_module("pytorch_lightning" if is_standalone else "lightning.pytorch")


def _by_loader(trainer: Trainer, batch: Any) -> list[tuple[Any, Any]]:
    """The parts of a batch, each with its loader. A trainer may have a list or a dict of loaders."""
    combined: Any = trainer.fit_loop._combined_loader

    def pairs(part: Any, loaders: Any) -> list[tuple[Any, Any]]:
        if any(loaders is each for each in combined.flattened):
            return [] if part is None else [(part, loaders)]  # None: this loader has ended before the others
        keys = loaders if isinstance(loaders, Mapping) else range(len(loaders))
        return [pair for key in keys for pair in pairs(part[key], loaders[key])]

    with suppress(LookupError, TypeError):  # a hook of the module has rearranged the batch
        return pairs(batch, combined.iterables) or [(batch, None)]
    return [(batch, None)]


def _epoch_steps(trainer: Trainer) -> int | None:
    """None if the loader has no length, or the module steps its optimizers as it likes."""
    batches = trainer.num_training_batches
    if batches in (0, math.inf) or not trainer.lightning_module.automatic_optimization:
        return None
    return math.ceil(batches / trainer.accumulate_grad_batches)


def _epochs_at(trainer: Trainer, epoch_steps: int, step: int) -> int:
    """The whole epochs before a step. Those of the epoch under way do not count, since Lightning will end it."""
    batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
    under_way = math.ceil(batches / trainer.accumulate_grad_batches) % epoch_steps
    return (step - under_way) // epoch_steps


def _advance(tracker: object, count: int) -> None:
    """Add to each of its counts, such as `ready` and `completed`. Lightning 2.4 has no `increment_by`."""
    for name, value in vars(tracker).items():
        setattr(tracker, name, value + count)


def _skip_epochs(trainer: Trainer, epochs: int) -> None:
    _advance(trainer.fit_loop.epoch_progress.total, epochs)
    _advance(trainer.fit_loop.epoch_progress.current, epochs)


def _skip_steps(trainer: Trainer, steps: int) -> None:
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        _advance(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
    else:
        _advance(loop.manual_optimization.optim_step_progress.total, steps)
    loop._batches_that_stepped += steps  # the step that loggers show


def _move_schedules(trainer: Trainer, interval: str, known: int, target: int) -> None:
    """Move the schedulers that Lightning steps after each `interval`, and without a metric."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        return
    for config in trainer.lr_scheduler_configs:
        if config.interval == interval and not config.reduce_on_plateau:
            step = partial(module.lr_scheduler_step, config.scheduler, None)
            step_scheduler(config.scheduler, known // config.frequency, target // config.frequency, step)


def _checkpoints(trainer: Trainer) -> list[ModelCheckpoint]:
    """The callbacks that write checkpoints in this training."""
    if trainer.fast_dev_run:  # type: ignore[attr-defined]  # Lightning sets it outside the class
        return []
    kind: type[ModelCheckpoint] = _library_of(trainer).callbacks.ModelCheckpoint
    return [each for each in trainer.checkpoint_callbacks if isinstance(each, kind)]


def _save_last(checkpoint: ModelCheckpoint, trainer: Trainer) -> None:
    """Write the model as the newest checkpoint. Its schedule may have skipped the end, or come before the exchange."""
    name_parts = checkpoint._monitor_candidates(trainer)
    name_parts["epoch"] = name_parts["epoch"] - 1  # Lightning has already counted the last one
    if checkpoint.monitor is None:
        checkpoint._save_topk_checkpoint(trainer, name_parts)
    checkpoint._save_last_checkpoint(trainer, name_parts)
