"""Lets the monitors of a Lightning trainer decide by one pooled score in each round, and restores its callbacks."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch

from p2pfl.errors import require
from p2pfl.integrations.lightning_progress import library_of, replace_attribute
from p2pfl.integrations.lightning_validation import has_validation_rows
from p2pfl.integrations.monitors import CallbackStates, TrainerMonitor

__all__ = ["Decisions", "checkpoints", "is_stopping"]

_COUNTS = ("step", "epoch")  # a monitor of these only picks the newest, and they differ among the sites
_OF_STOPPER = ("mode", "patience", "min_delta", "check_finite", "stopping_threshold", "divergence_threshold")
_OF_PLATEAU = ("mode", "patience", "factor", "threshold", "threshold_mode", "cooldown")


class Decisions:
    """The monitors of one fit: each `EarlyStopping`, `ModelCheckpoint` and scheduler that watches a metric."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._kinds = library_of(trainer).callbacks
        callbacks = [] if trainer.fast_dev_run else trainer.callbacks
        configs = trainer.lr_scheduler_configs if trainer.lightning_module.automatic_optimization else []
        self._stoppers = _monitoring([each for each in callbacks if isinstance(each, self._kinds.EarlyStopping)])
        self._plateaus = _monitoring([each for each in configs if each.reduce_on_plateau])
        self._checkpoints = _monitoring([each for each in checkpoints(trainer) if each.save_top_k != 0])
        self._stateful = [each for each in callbacks if self._is_restored(each)]
        self._best: float | None = None  # of this fit, while a checkpoint also remembers earlier ones
        self._decides = False
        self._next_round = 0  # the one after the last that the monitors have seen

    @property
    def monitors(self) -> list[TrainerMonitor]:
        monitors = [TrainerMonitor("EarlyStopping", each.monitor, _read(each, _OF_STOPPER)) for each in self._stoppers]
        for config in self._plateaus:
            title = type(config.scheduler).__name__
            monitors.append(TrainerMonitor(title, config.monitor, _read(config.scheduler, _OF_PLATEAU)))
        for each in self._checkpoints:
            settings = {"mode": each.mode, "chooses the result": each is self._checkpoints[0]}
            monitors.append(TrainerMonitor("ModelCheckpoint", each.monitor, settings, steers=False))
        return monitors

    @property
    def states(self) -> CallbackStates | None:
        """None if no callback has anything to remember."""
        return CallbackStates(self._state, self._restore) if self._stateful else None

    @property
    def chooses_alone(self) -> bool:
        """Whether a checkpoint goes by this site's own scores, since no round has a global model."""
        return bool(self._checkpoints) and not self._decides

    def take_over(self, undo: ExitStack) -> None:
        """Let the monitors act only in `decide`, until `undo` closes. Raises ConfigError if their metric is missing."""
        self._check_rows()
        self._decides = True
        for stopper in self._stoppers:
            replace_attribute(stopper, "_run_early_stopping_check", _ignore, undo)
        for config in self._plateaus:
            replace_attribute(config, "frequency", sys.maxsize, undo)  # so its turn never comes
        for checkpoint in self._checkpoints:
            replace_attribute(checkpoint, "_save_topk_checkpoint", _ignore, undo)
            # The first save of the local state must have this name. Otherwise a restart would begin a last-v1.ckpt.
            last = checkpoint.format_checkpoint_name({}, checkpoint.CHECKPOINT_NAME_LAST)
            if checkpoint.save_last and not checkpoint.file_exists(last, self._trainer):
                checkpoint.last_model_path = checkpoint.last_model_path or last

    def decide(self, round: int, scores: Mapping[str, float], keep: Callable[[], None]) -> None:
        """Show a round's pooled scores to the monitors. Calls `keep` if the first checkpoint has had no better one."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        if round > self._next_round:  # a missed round may have been better, and this site must not stop the others
            for stopper in self._stoppers:
                stopper.wait_count = 0
        self._next_round = round + 1
        pooled = {name: torch.tensor(score, device=trainer.strategy.root_device) for name, score in scores.items()}
        trainer.callback_metrics.update(pooled)
        with ExitStack() as undo:
            # Each reading of `callback_metrics` would put back the values that this site's training has logged.
            replace_attribute(loop, "_results", type(loop._results)(training=True), undo)
            for stopper in self._stoppers:
                type(stopper)._run_early_stopping_check(stopper, trainer)
            for config in self._plateaus:
                trainer.lightning_module.lr_scheduler_step(config.scheduler, pooled[config.monitor])
            if self._checkpoints and self._improves(pooled[self._checkpoints[0].monitor].item()):
                keep()
            for checkpoint in self._checkpoints:
                type(checkpoint)._save_topk_checkpoint(checkpoint, trainer, checkpoint._monitor_candidates(trainer))

    def save_last(self) -> None:
        """Write `last.ckpt`. Lightning does so only beside a best checkpoint of its own."""
        if self._decides:
            for checkpoint in self._checkpoints:
                checkpoint._save_last_checkpoint(self._trainer, checkpoint._monitor_candidates(self._trainer))

    def _improves(self, score: float) -> bool:
        loss = score if self._checkpoints[0].mode == "min" else -score
        if math.isnan(loss) or (self._best is not None and loss >= self._best):
            return False
        self._best = loss
        return True

    def _check_rows(self) -> None:
        """Lightning learns only from the first steps where a metric is logged, so this goes by the metric's name."""
        if has_validation_rows(self._trainer):
            return
        has_loader = self._trainer.enable_validation
        for each in self.monitors:
            is_of_validation = each.metric.startswith(("val", "eval")) or (has_loader and "train" not in each.metric)
            require(
                not is_of_validation,
                f"{each.title} decides by {each.metric}, but this site has no validation rows; give fit a validation "
                "loader with some of this site's rows",
            )

    def _is_restored(self, callback: Any) -> bool:
        """Lightning's other callbacks, such as those that unfreeze layers, follow the epoch by themselves."""
        if isinstance(callback, self._kinds.ModelCheckpoint):
            return bool(callback.monitor or callback.save_last)
        if isinstance(callback, self._kinds.EarlyStopping | self._kinds.Timer):
            return True
        return not type(callback).state_dict.__module__.startswith(("lightning.", "pytorch_lightning."))

    def _state(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "callbacks": {each.state_key: each.state_dict() for each in self._stateful},
            "best": self._best,
            "next_round": self._next_round,
            "waits_to_stop": bool(trainer.should_stop) and not is_stopping(trainer),  # for min_epochs
        }

    def _restore(self, saved: dict[str, Any]) -> None:
        self._best = saved["best"]
        self._next_round = saved["next_round"]
        self._trainer.should_stop = saved["waits_to_stop"]
        for callback in self._stateful:
            state = saved["callbacks"].get(callback.state_key)
            if state is None:  # the script has got this callback since
                continue
            if isinstance(callback, self._kinds.ModelCheckpoint):
                # A logger gives each start a new folder, and then the checkpoint would forget its scores.
                state = {**state, "dirpath": callback.dirpath}
            elif isinstance(callback, self._kinds.EarlyStopping):
                state = {**state, "patience": callback.patience}  # the script's setting holds
            callback.load_state_dict(state)


def is_stopping(trainer: Any) -> bool:
    """Whether the trainer has decided to stop, and `min_epochs` and `min_steps` allow it. Signals raise instead."""
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


def checkpoints(trainer: Any) -> list[Any]:
    """The callbacks that write checkpoints in this training."""
    if trainer.fast_dev_run:
        return []
    kind = library_of(trainer).callbacks.ModelCheckpoint
    return [each for each in trainer.checkpoint_callbacks if isinstance(each, kind)]


def _monitoring(parts: Sequence[Any]) -> list[Any]:
    return [each for each in parts if each.monitor not in (None, *_COUNTS)]


def _read(part: object, settings: Sequence[str]) -> dict[str, Any]:
    return {name: getattr(part, name, None) for name in settings}


def _ignore(*_: object) -> None:
    """Takes the place of a monitor's method."""
