"""The stock scripts of test_decisions.py, for Lightning's `Trainer`."""

import signal

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.optim.lr_scheduler import LinearLR, ReduceLROnPlateau
from torch.utils.data import DataLoader

from p2pfl.integrations.lightning import FederatedCallback
from tests.integrations import deciding
from tests.integrations.deciding import Ending

QUIET = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False, "enable_model_summary": False}


class Level(LightningModule):
    def __init__(self, script):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(1))
        self._script = script

    def training_step(self, batch):
        return (self.level - batch).square().mean()

    def validation_step(self, batch):
        self.log("val_loss", (self.level - batch).square().mean())

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), deciding.RATE)
        if self._script.has_plateau:
            plateau = ReduceLROnPlateau(optimizer, factor=deciding.FACTOR, patience=0)
            return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}]
        if self._script.decays:
            decay = LinearLR(optimizer, 1, 0, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": decay, "interval": "step"}]
        return optimizer


class Stopper(EarlyStopping):
    """Notes each score that it gets."""

    def __init__(self, start):
        super().__init__("val_loss", patience=deciding.PATIENCE if start.script.stops_early else deciding.ROUNDS)
        self._start = start

    def on_train_epoch_start(self, trainer, module):
        self._number = trainer.current_epoch

    def _evaluate_stopping_criteria(self, current):
        self._start.scores.setdefault(self._number, []).append(current.item())
        return super()._evaluate_stopping_criteria(current)


class Watcher(Callback):
    def __init__(self, start):
        self._start = start

    def on_train_batch_start(self, trainer, module, batch, index):
        self._start.reach(trainer.current_epoch, "training")
        if self._start.killed_at == (trainer.current_epoch, "signal"):
            signal.raise_signal(signal.SIGTERM)

    def on_train_epoch_end(self, trainer, module):
        self._start.reach(trainer.current_epoch, "scored")
        if self._start.index == deciding.VICTIM and trainer.current_epoch == self._start.script.stops_in:
            trainer.should_stop = True


def level_in(path):
    return torch.load(path)["state_dict"]["level"].item()  # noqa: TID251 - our own file


def loaders(start):
    training = torch.full([deciding.ROWS[start.index]], deciding.TARGETS[start.index])
    held_out = torch.full([deciding.HELD_OUT_ROWS[start.index]], deciding.HELD_OUT[start.index])
    return DataLoader(training, start.batch), DataLoader(held_out, 2)


def train(start, group):
    script = start.script
    checkpoint = ModelCheckpoint(start.folder, monitor="val_loss" if script.keeps_best else None, save_last=True)
    stoppers = [Stopper(start)] if script.monitors else []
    module = Level(script)
    Trainer(
        max_epochs=deciding.ROUNDS,
        val_check_interval=1 if script.evaluates_each_step else 1.0,
        callbacks=[*stoppers, FederatedCallback(group), checkpoint, Watcher(start)],
        **QUIET,
    ).fit(module, *loaders(start))
    assert level_in(start.folder / "last.ckpt") == module.level.item()
    if not script.keeps_best:
        return Ending(module.level.item())
    assert module.level.item() > level_in(checkpoint.best_model_path)  # the level rises, and the module is the last
    best = level_in(checkpoint.best_model_path)
    return Ending(best, checkpoint.best_model_score.item(), best)
