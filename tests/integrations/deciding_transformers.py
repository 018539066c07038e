"""The stock scripts of test_decisions.py, for Hugging Face's `Trainer`."""

import signal

import torch
from safetensors.torch import load_file
from transformers import EarlyStoppingCallback, PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from p2pfl.integrations.transformers import FederatedCallback
from tests.integrations import deciding
from tests.integrations.deciding import Ending


class Level(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.level - labels).square().mean()}


class Watcher(TrainerCallback):
    def __init__(self, start):
        self._start = start
        self._is_signalled = False

    def on_train_begin(self, args, state, control, **more):
        if self._start.killed_at is not None and self._start.killed_at[1] == "signal":
            signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_is_signalled", True))

    def on_step_end(self, args, state, control, **more):
        control.should_training_stop |= self._is_signalled

    def on_step_begin(self, args, state, control, **more):
        number = int(state.epoch)
        self._start.reach(number, "training")
        if self._start.killed_at == (number, "signal"):
            signal.raise_signal(signal.SIGTERM)

    def on_evaluate(self, args, state, control, metrics, **more):
        self._start.scores.setdefault(round(state.epoch) - 1, []).append(metrics["eval_loss"])

    def on_save(self, args, state, control, **more):
        self._start.reach(round(state.epoch) - 1, "scored")

    def on_epoch_end(self, args, state, control, **more):
        if self._start.index == deciding.VICTIM and round(state.epoch) - 1 == self._start.script.stops_in:
            control.should_training_stop = True


def trainer_of(start, callback, **more):
    script = start.script
    options = {"lr_scheduler_type": "linear" if script.decays else "constant", "save_strategy": "epoch"}
    if script.monitors:
        options |= {"eval_strategy": "epoch", "metric_for_best_model": "loss", "save_total_limit": 1}
    if script.evaluates_each_step:
        options |= {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 3}
    if script.has_plateau:
        options["lr_scheduler_type"] = "reduce_lr_on_plateau"
        options["lr_scheduler_kwargs"] = {"patience": 0, "factor": deciding.FACTOR}
    arguments = TrainingArguments(
        str(start.folder), num_train_epochs=deciding.ROUNDS, per_device_train_batch_size=start.batch, optim="sgd",
        learning_rate=deciding.RATE, max_grad_norm=0, load_best_model_at_end=script.keeps_best, use_cpu=True,
        report_to="none", disable_tqdm=True, **options | more,
    )  # fmt: skip
    stoppers = [EarlyStoppingCallback(deciding.PATIENCE)] if script.stops_early else []
    trainer = Trainer(
        Level(),
        arguments,
        train_dataset=[{"labels": deciding.TARGETS[start.index]}] * deciding.ROWS[start.index],
        eval_dataset=[{"labels": deciding.HELD_OUT[start.index]}] * deciding.HELD_OUT_ROWS[start.index],
        callbacks=[callback, *stoppers, Watcher(start)],
    )
    trainer.remove_callback(PrinterCallback)
    return trainer


def train(start, group, **options):
    trainer = trainer_of(start, FederatedCallback(group, **options))
    trainer.train()
    ending = Ending(trainer.model.level.item(), trainer.state.best_metric)
    if trainer.state.best_model_checkpoint is not None:
        ending.best_level = load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")["level"].item()
    return ending
