"""The decisions that only Lightning's trainer has. The table for both trainers is in test_decisions.py."""

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
from sklearn.metrics import f1_score
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import BinaryF1Score

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.integrations.lightning import FederatedCallback
from p2pfl.peer_protocol.status.history_file import HISTORY
from tests.integrations import deciding, test_callbacks
from tests.integrations.deciding import Script, Start, fedavg
from tests.integrations.deciding_lightning import QUIET, Level, loaders
from tests.integrations.test_rounds import ScriptedGroup, alone

pytestmark = [pytest.mark.slow, *test_callbacks.pytestmark, pytest.mark.filterwarnings("ignore:Checkpoint directory")]

LEVELS, LOSSES = fedavg(Script())


def fit(group, module, *callbacks, metrics=(), **arguments):
    trainer = Trainer(
        callbacks=[FederatedCallback(group, metrics=metrics), *callbacks],
        enable_checkpointing=any(isinstance(each, ModelCheckpoint) for each in callbacks),
        **{"max_epochs": deciding.ROUNDS, "num_sanity_val_steps": 0} | QUIET | arguments,
    )
    trainer.fit(module, *loaders(Start(Script(), group.index, None)))
    return trainer


def on_three_sites(script):
    def site():
        with p2pfl.Group() as group:
            return script(group)

    results = p2pfl.simulate(site, nodes=3, train_seconds=0.01).results
    return [results[index] for index in range(3)]


def test_a_logged_f1_is_that_of_all_rows():
    random = np.random.default_rng(0)
    guesses = [random.random(40) < share for share in (0.1, 0.5, 0.9)]
    labels = [each ^ (random.random(40) < 0.2) for each in guesses]

    class Scored(Level):
        def __init__(self, index):
            super().__init__(Script())
            self.f1 = BinaryF1Score()
            self.rows = TensorDataset(torch.tensor(guesses[index]).int(), torch.tensor(labels[index]).int())

        def validation_step(self, batch):
            self.f1.update(*batch)
            self.log("val_f1", self.f1)

    def script(group):
        module = Scored(group.index)
        stopper = EarlyStopping("val_f1", mode="max")
        callbacks = [FederatedCallback(group, metrics="val_f1"), stopper]
        trainer = Trainer(max_epochs=2, callbacks=callbacks, enable_checkpointing=False, **QUIET)
        trainer.fit(module, DataLoader(torch.ones(2)), DataLoader(module.rows, 16))
        return [stopper.best_score.item(), *(each["value"] for each in group.history if each["name"] == "val_f1")]

    whole = f1_score(np.concatenate(labels), np.concatenate(guesses))
    assert abs(np.mean(list(map(f1_score, labels, guesses, strict=True))) - whole) > 0.03
    assert on_three_sites(script) == [pytest.approx([whole] * 3)] * 3


def test_a_monitor_of_the_training_gets_the_pooled_value(tmp_path):
    class Logging(Level):
        def training_step(self, batch):
            self.log("target", batch.mean())
            return super().training_step(batch)

    def script(group):
        stopper = EarlyStopping("target", patience=1)
        newest = ModelCheckpoint(tmp_path / str(group.index), monitor="step", mode="max")
        trainer = fit(group, Logging(Script()), stopper, newest, limit_val_batches=0)
        return stopper.best_score.item(), trainer.current_epoch, newest.best_model_score.item() == trainer.global_step

    pooled = np.average(deciding.TARGETS, weights=deciding.ROWS)
    assert on_three_sites(script) == [(pytest.approx(pooled), 2, True)] * 3


@pytest.mark.parametrize(
    ("hook", "arguments", "rounds"),
    [
        pytest.param(None, {"max_time": {"seconds": 0}, "min_epochs": 2}, 2, id="max_time"),
        pytest.param("on_train_batch_start", {"min_epochs": 3}, 3, id="min_epochs"),
        pytest.param("on_validation_end", {}, 2, id="after a validation"),
        pytest.param("on_train_batch_start", {}, 2, id="within a round"),
        pytest.param("on_train_epoch_start", {}, 2, id="as a round begins"),
    ],
)
def test_the_stop_of_one_trainer_ends_the_run_for_all(hook, arguments, rounds):
    def stop(trainer, *_):
        trainer.should_stop |= trainer.current_epoch == 1

    def script(group):
        module = Level(Script())
        if group.index == deciding.VICTIM:
            fit(group, module, LambdaCallback(**{hook: stop} if hook else {}), **arguments)
        else:
            fit(group, module)
        return module.level.item()

    [level] = set(on_three_sites(script))
    if arguments or hook == "on_validation_end":
        assert level == pytest.approx(LEVELS[rounds - 1])
    else:  # one site has made only a part of the last round's steps
        assert LEVELS[rounds - 2] < level < LEVELS[rounds - 1]


def test_an_unnamed_metric_has_no_curve_and_costs_no_further_validation(tmp_path):
    class Counting(Level):
        validations = 0

        def on_validation_start(self):
            self.validations += 1

    def site():
        with p2pfl.Group() as group:
            module = Counting(Script())
            fit(group, module, EarlyStopping("val_loss", patience=2), metrics="loss")
            return module.validations, {each["name"] for each in group.history}

    results = p2pfl.simulate(site, nodes=3, train_seconds=0.01, folder=tmp_path).results
    assert [results[index] for index in range(3)] == [(4, {"loss", "round.average"})] * 3
    curves = "".join(file.read_text() for file in tmp_path.rglob(HISTORY))
    assert '"loss"' in curves
    assert "val_loss" not in curves


def test_the_run_has_the_best_round_while_the_module_goes_on_from_the_last(tmp_path):
    """The only site passes its validation's 0.1 in its first round."""
    group = alone(tmp_path)

    def start():
        module = Level(Script())
        levels = []
        with group() as entered:
            for number in range(2):
                best = ModelCheckpoint(tmp_path / str(number), monitor="val_loss")
                fit(entered, module, best, metrics="val_loss", max_epochs=3)
                levels.append(module.level.item())
        return levels

    def level_after(rounds):
        return pytest.approx(deciding.TARGETS[0] * (1 - (1 - 2 * deciding.RATE) ** (2 * rounds)))

    for _ in range(2):  # the second start only loads the finished run
        assert start() == [level_after(3), level_after(6)]
        assert p2pfl.load_run(tmp_path / "state")["level"].item() == level_after(4)


def test_a_site_without_validation_rows_is_told_before_it_trains(tmp_path):
    module = Level(Script())
    with pytest.raises(ConfigError, match="no validation rows"), alone(tmp_path)() as group:
        fit(group, module, EarlyStopping("val_loss"), metrics="val_loss", limit_val_batches=0)
    assert module.trainer.global_step == 0


def test_a_restart_remembers_the_best_checkpoint_in_the_folder_of_its_last_start(tmp_path):
    """By default, Lightning's logger gives each start a new folder."""
    group = alone(tmp_path)

    def fail(trainer, _):
        if trainer.current_epoch == 2:
            raise OSError("the power is gone")

    def start(version, *callbacks):
        best = ModelCheckpoint(tmp_path / version, monitor="val_loss")
        with group() as entered:
            trainer = fit(entered, Level(Script()), best, EarlyStopping("val_loss"), *callbacks, metrics="val_loss")
        return best.best_model_path, trainer.current_epoch

    with pytest.raises(OSError, match="gone"):
        start("first", LambdaCallback(on_train_epoch_start=fail))
    assert start("second") == (str(tmp_path / "first/epoch=0-step=2.ckpt"), 4)


def test_a_site_that_has_missed_a_round_begins_its_patience_anew():
    class Worsening(ScriptedGroup):
        index = 0

        def average(self, tree, weight=1, *, name=""):
            return {"val_loss": len(self.weights)}

        def finish(self):
            self.rounds_at_finish = len(self.weights)

    group = Worsening(0, 1, 3, 4, 5, count=deciding.ROUNDS)
    fit(group, Level(Script()), EarlyStopping("val_loss", patience=2), metrics="val_loss")
    assert group.rounds_at_finish == 4
