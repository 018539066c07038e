"""Lets Hugging Face's `Trainer` decide by pooled scores: when to stop, which round is best, and what the rate is."""

from collections.abc import Callable, Mapping, Sized
from copy import copy
from numbers import Real
from pathlib import Path
from typing import Any

from transformers import EarlyStoppingCallback
from transformers.trainer_callback import ExportableState

from p2pfl.errors import require
from p2pfl.integrations.exchange import Exchange
from p2pfl.integrations.metrics import Measured
from p2pfl.integrations.monitors import TrainerMonitor
from p2pfl.system.declarations import signature_of

__all__ = ["TrainerDecisions", "follows_metric"]

_BEST = ("best_metric", "best_global_step", "best_model_checkpoint")  # fields of `TrainerState`
_OF_PLATEAU = ("mode", "factor", "patience", "threshold", "threshold_mode", "cooldown")


class TrainerDecisions:
    """Gives the monitors of one training one pooled score in each round, and keeps their state over a restart."""

    def __init__(self, trainer: Any, exchange: Exchange) -> None:
        """Raises ConfigError."""
        self.monitors = _monitors(trainer)
        self.is_on = False
        """Whether pooled scores take the place of the trainer's own evaluations, from `begin` on."""
        self._trainer = trainer
        self._exchange = exchange
        self._evaluate = trainer.evaluate
        self._values: dict[str, Any] = {}  # of this site's last evaluation of the global model
        self._is_deciding = False
        self._saved_step: int | None = None  # of the last checkpoint
        self._next_round = 0  # the one after the last that the monitors have seen
        # A checkpoint's best score may be that of a round which is about to be replayed, so only a save counts.
        self._best: dict[str, Any] = dict.fromkeys(_BEST)

    def begin(self) -> None:
        """Call it after `Exchange.begin`. A trainer that starts over has a new `TrainerState` then."""
        is_over = self._exchange.planned is None
        self.is_on = bool(self.monitors and (self._exchange.monitored or is_over))
        self._show_best()

    def read(self) -> dict[str, Any]:
        """The state for `CallbackStates`; empty if there is nothing to keep."""
        callbacks = {key: each.state().get("attributes", {}) for key, each in self._stateful().items()}
        if not (callbacks or self.monitors):
            return {}
        return {"callbacks": callbacks, "best": self._best, "next_round": self._next_round}

    def restore(self, saved: dict[str, Any]) -> None:
        if not saved:
            return
        for key, callback in self._stateful().items():
            for name, value in saved["callbacks"].get(key, {}).items():
                setattr(callback, name, value)
        self._best = saved["best"]
        self._next_round = saved["next_round"]
        self._show_best()

    def validate(self, ignore_keys: list[str] | None) -> dict[str, Measured]:
        """The metrics of `trainer.evaluate`. Callbacks do not see it, so none logs it or decides by it."""
        trainer = self._trainer
        if trainer.eval_dataset is None:
            return {}
        examples: dict[str, int] = {}  # by the prefix of the names, of which each of several data sets has its own
        evaluation_loop = trainer.evaluation_loop

        def counted(*arguments: Any, **keywords: Any) -> Any:
            output = evaluation_loop(*arguments, **keywords)
            examples[keywords.get("metric_key_prefix", "eval")] = output.num_samples
            return output

        callbacks = trainer.callback_handler.callbacks
        control = trainer.control
        logged = len(trainer.state.log_history)
        trainer.callback_handler.callbacks = []
        trainer.control = copy(control)  # an evaluation clears the wishes to log and to evaluate
        trainer.evaluation_loop = counted
        try:
            self._values = self._evaluate(ignore_keys=ignore_keys)
        finally:
            trainer.callback_handler.callbacks = callbacks
            trainer.control = control
            trainer.evaluation_loop = evaluation_loop
            del trainer.state.log_history[logged:]
        found = {}
        for prefix in sorted(examples, key=len):  # eval_a_b_loss belongs to the data set a_b, not to a
            for name, value in self._values.items():
                if name.startswith(f"{prefix}_") and isinstance(value, Real):
                    found[name] = Measured(float(value), examples[prefix])
        return found

    def evaluate(self, *arguments: Any, **keywords: Any) -> Any:
        """Stands in for `Trainer.evaluate`. Any evaluation but the round's is hidden from early stopping."""
        trainer = self._trainer
        handler = trainer.callback_handler
        if self._is_deciding:
            self._is_deciding = False  # a callback may answer with an evaluation of its own
            values = dict(self._values)
            trainer.log(values)
            trainer.control = handler.on_evaluate(trainer.args, trainer.state, trainer.control, values)
            return values
        callbacks = handler.callbacks
        handler.callbacks = [each for each in callbacks if not isinstance(each, EarlyStoppingCallback)]
        try:
            return self._evaluate(*arguments, **keywords)
        finally:
            handler.callbacks = callbacks

    def decide(self, scores: Mapping[str, float], act: Callable[[], None]) -> None:
        """Show the trainer the evaluation of `validate` with these pooled scores, and let it write its checkpoint.

        `act` lets it log, evaluate and save, as far as its `control` asks for that.
        """
        trainer = self._trainer
        state = trainer.state
        self._note_round()
        best_before = state.best_metric
        is_save_due = trainer.control.should_save
        trainer.control.should_save = False
        trainer.control.should_evaluate = True
        self._values = {**self._values, **scores}
        self._is_deciding = True
        act()
        is_best = state.best_metric != best_before and state.best_metric in scores.values()
        if is_best and trainer.args.load_best_model_at_end:
            self._exchange.keep()
        if trainer.args.save_strategy in ("steps", "epoch"):  # with "best", it has just saved that itself
            # The last round is saved here, since the model has the best one once the run has ended.
            is_save_due |= is_best or trainer.control.should_training_stop
        trainer.control.should_save = is_save_due and (is_best or self.may_save())
        if trainer.control.should_save:
            self._saved_step = state.global_step
            act()
        self._best = {name: getattr(state, name) for name in _BEST}

    def may_save(self) -> bool:
        """Whether a checkpoint would replace neither the last nor the best. Another batch size repeats step counts."""
        state = self._trainer.state
        return state.global_step not in (self._saved_step, state.best_global_step)

    def has_lost_patience(self) -> bool:
        stoppers = _stoppers(self._trainer)
        return any(each.early_stopping_patience_counter >= each.early_stopping_patience for each in stoppers)

    def _note_round(self) -> None:
        number = self._exchange.number
        assert number is not None, "only a round has scores"
        if number > self._next_round:  # a missed round may have been better, and this site must not stop the others
            for stopper in _stoppers(self._trainer):
                stopper.early_stopping_patience_counter = 0
        self._next_round = number + 1

    def _show_best(self) -> None:
        if not self.is_on:
            return
        state = self._trainer.state
        for name in _BEST:
            setattr(state, name, self._best[name])
        if state.best_model_checkpoint is not None and not Path(state.best_model_checkpoint).is_dir():
            state.best_model_checkpoint = None  # the trainer would fail on it at its end

    def _stateful(self) -> dict[str, Any]:
        """The callbacks that have a state, by their class and their place among those of that class."""
        found: dict[str, Any] = {}
        kinds = []
        for each in self._trainer.callback_handler.callbacks:
            if isinstance(each, ExportableState):
                kind = type(each).__name__
                kinds.append(kind)
                found[f"{kind} {kinds.count(kind)}"] = each
        return found


def follows_metric(scheduler: Any) -> bool:
    """Whether it steps after an evaluation, as `ReduceLROnPlateau` does."""
    return scheduler is not None and "metrics" in signature_of(scheduler.step).parameters


def _monitors(trainer: Any) -> list[TrainerMonitor]:
    """All of them read `metric_for_best_model`. Raises ConfigError."""
    args = trainer.args
    if args.metric_for_best_model is None or args.eval_strategy == "no":
        return []
    metric = f"eval_{args.metric_for_best_model.removeprefix('eval_')}"
    _check_evaluation(trainer, metric)
    direction = {"greater_is_better": bool(args.greater_is_better)}
    if args.load_best_model_at_end:
        monitors = [TrainerMonitor("load_best_model_at_end", metric, direction, loads_best=True)]
    else:
        monitors = [TrainerMonitor("metric_for_best_model", metric, direction, steers=False)]
    for each in _stoppers(trainer):
        settings = {"patience": each.early_stopping_patience, "threshold": float(each.early_stopping_threshold or 0)}
        monitors.append(TrainerMonitor("EarlyStoppingCallback", metric, settings))
    if follows_metric(scheduler := trainer.lr_scheduler):
        settings = {name: getattr(scheduler, name, None) for name in _OF_PLATEAU}
        monitors.append(TrainerMonitor(type(scheduler).__name__, metric, settings))
    return monitors


def _check_evaluation(trainer: Any, metric: str) -> None:
    require(
        not trainer.args.eval_delay,
        f"eval_delay is {trainer.args.eval_delay}, but the sites pool {metric} in every round; leave it out, and give "
        "early stopping more patience",
    )
    parts = [trainer.eval_dataset]
    if isinstance(trainer.eval_dataset, dict):
        parts = [rows for name, rows in trainer.eval_dataset.items() if metric.startswith(f"eval_{name}_")]
    require(
        not any(rows is None or (isinstance(rows, Sized) and len(rows) == 0) for rows in parts),
        f"eval_dataset has no rows at this site, but the trainer decides by {metric} of all sites; hold out some of "
        "this site's rows for it",
    )


def _stoppers(trainer: Any) -> list[Any]:
    return [each for each in trainer.callback_handler.callbacks if isinstance(each, EarlyStoppingCallback)]
