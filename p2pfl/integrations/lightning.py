"""Makes the `Trainer` of Lightning a client of a course.

from p2pfl.integrations.lightning import FederatedCallback

Trainer(max_epochs=100, callbacks=[FederatedCallback("hub:7700")]).fit(model, loader)
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Unpack

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.data import extract_batch_size

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.training_loop import Evaluate
from p2pfl.integrations.exchange import Exchange

if TYPE_CHECKING:
    from torch import nn

__all__ = ["FederatedCallback"]

log = logging.getLogger("p2pfl.app")


class FederatedCallback(Callback):
    """Exchanges the model's weights with a course after each epoch, or after every so many steps.

    The exchange comes before the epoch's validation, so scores and checkpoints are both those of the common weights.
    The optimizer and its schedule go on. The training ends with the course, and the model has the final weights. So
    have `last.ckpt`, and the newest file of a `ModelCheckpoint` without a monitor.
    """

    def __init__(
        self,
        peers: str | Sequence[str] | None = None,
        *,
        every_steps: int | None = None,
        model: nn.Module | None = None,
        evaluate: Evaluate | None = None,
        **options: Unpack[NodeKeywords],
    ) -> None:
        """`every_steps`: steps of the optimizer between two exchanges; by default, an epoch. `model`: the part of the
        LightningModule that the course trains, if it is not all of it. For the others, see `p2pfl.join`.
        """
        self._exchange = Exchange(peers, every_steps=every_steps, model=model, evaluate=evaluate, options=options)
        self._step = 0  # the one of the last exchange
        self._examples = 0  # trained on since then
        self._owes = False  # whether this epoch still needs its exchange
        self._has_warned = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._step, self._examples = trainer.global_step, 0
        every, most = self._exchange.every_steps, None
        if every is None and trainer.max_epochs not in (None, -1):
            most = trainer.max_epochs - trainer.current_epoch
        elif every is not None and trainer.max_steps != -1:
            most = math.ceil((trainer.max_steps - trainer.global_step) / every)
        going_on = self._exchange.begin(pl_module, trainer.world_size, most, "raise max_epochs or max_steps")
        trainer.should_stop = trainer.should_stop or not going_on

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        self._examples += extract_batch_size(batch)
        every = self._exchange.every_steps
        self._owes = every is None
        if every is not None and trainer.global_step - self._step >= every:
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
        if self._owes:
            self._swap(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._examples:  # the trainer ends between two exchanges
            self._swap(trainer)
        self._exchange.load_newest()
        for checkpoint in _checkpoints(trainer):
            _save_last(checkpoint, trainer)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._exchange.end()  # after `on_train_end`, in which callbacks that average put their own weights in

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._exchange.end(exception)

    def _swap(self, trainer: Trainer) -> None:
        found = dict(trainer.callback_metrics)
        if trainer.validating:  # Lightning publishes the means of the epoch only after the validation
            found |= trainer.fit_loop.epoch_loop._results.metrics(on_step=False)["callback"]
        metrics = {name: value.item() for name, value in found.items()}
        self._owes = False
        going_on = self._exchange.exchange(self._examples, metrics)
        trainer.should_stop = trainer.should_stop or not going_on
        self._step, self._examples = trainer.global_step, 0


def _checkpoints(trainer: Trainer) -> list[ModelCheckpoint]:
    """The callbacks that write checkpoints in this training."""
    if trainer.fast_dev_run:  # type: ignore[attr-defined]  # Lightning sets it outside the class
        return []
    return [each for each in trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]


def _save_last(checkpoint: ModelCheckpoint, trainer: Trainer) -> None:
    """Write the model as the newest checkpoint. Its schedule may have skipped the end, or come before the exchange."""
    name_parts = checkpoint._monitor_candidates(trainer)
    name_parts["epoch"] = name_parts["epoch"] - 1  # Lightning has already counted the last one
    if checkpoint.monitor is None:
        checkpoint._save_topk_checkpoint(trainer, name_parts)
    checkpoint._save_last_checkpoint(trainer, name_parts)
