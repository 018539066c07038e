"""`local=` and `outliers=` of the callbacks, and the loop's warnings of dropped changes."""

import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

from p2pfl.errors import ConfigError
from tests.integrations import test_rounds
from tests.integrations.test_rounds import alone

pytestmark = test_rounds.pytestmark


class Training:
    """Twelve steps of Adam in four rounds, with dropout, a personal head, and a rate that decays in each step."""

    def __init__(self, folder: Path, *, fails_at: int = -1, stops_at: int = -1, **options: Any) -> None:
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(1, 20_000), nn.Dropout(), nn.Linear(20_000, 1))
        self.optimizer = torch.optim.Adam(self.net.parameters(), 0.01)
        self.scheduler = ExponentialLR(self.optimizer, 0.9)
        self.folder = folder
        self.fails_at = fails_at
        self.stops_at = stops_at
        self.options = {"local": [self.net[2]], **options}

    def loss(self, x: Tensor, step: int) -> Tensor:
        if step == self.fails_at:
            raise OSError("the power is gone")
        return self.net(x[:, None].float()).square().mean()


def transformers(training: Training, group: Any) -> Tensor:
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    class Model(nn.Module):
        def forward(self, x: Tensor) -> Any:
            trainer.control.should_training_stop = trainer.state.global_step == training.stops_at
            return {"loss": training.loss(x, trainer.state.global_step)}

    model = Model()
    model.net = training.net
    arguments = TrainingArguments(
        str(training.folder),
        per_device_train_batch_size=1,
        num_train_epochs=4,
        use_cpu=True,
        disable_tqdm=True,
        save_strategy="no",
    )
    trainer = Trainer(
        model, arguments, train_dataset=[{"x": row} for row in range(3)],
        callbacks=[FederatedCallback(group, **training.options)], optimizers=(training.optimizer, training.scheduler),
    )  # fmt: skip
    trainer.train()
    return nn.utils.parameters_to_vector(training.net.parameters())


def lightning(training: Training, group: Any) -> Tensor:
    from lightning.pytorch import LightningModule, Trainer

    from p2pfl.integrations.lightning import FederatedCallback

    class Module(LightningModule):
        def training_step(self, batch: Tensor) -> Tensor:
            self.trainer.should_stop = self.global_step == training.stops_at
            return training.loss(batch, self.global_step)

        def configure_optimizers(self) -> Any:
            return [training.optimizer], [{"scheduler": training.scheduler, "interval": "step"}]

    module = Module()
    module.net = training.net
    Trainer(
        accelerator="cpu", max_epochs=4, logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, callbacks=[FederatedCallback(group, **training.options)],
    ).fit(module, DataLoader(range(3)))  # fmt: skip
    return nn.utils.parameters_to_vector(training.net.parameters())


both = pytest.mark.parametrize("train", [transformers, lightning])


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.message for each in caplog.records if each.levelno >= logging.WARNING and "p2pfl" in each.name]


@pytest.mark.pairings
@both
@pytest.mark.parametrize("is_named", [False, True], ids=["found", "named"])
def test_a_restart_with_a_local_optimizer_and_head_changes_no_bit(
    train: Any, is_named: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def start(group: Any, fails_at: int = -1) -> Tensor:
        training = Training(tmp_path, fails_at=fails_at)
        training.options["local"] += [training.optimizer, training.scheduler] * is_named
        weights: Tensor = train(training, group())
        return weights

    whole = start(alone(tmp_path / "whole"))
    group = alone(tmp_path / "restarted")
    with pytest.raises(OSError, match="gone"):
        start(group, fails_at=7)
    assert torch.equal(start(group), whole)
    assert warnings_in(caplog) == []
    assert torch.equal(start(group), whole)  # the run has finished


@both
def test_a_restart_within_an_epoch_keeps_the_dropout(train: Any, tmp_path: Path) -> None:
    whole = train(Training(tmp_path, every_steps=2), alone(tmp_path / "whole")())
    group = alone(tmp_path / "restarted")
    with pytest.raises(OSError, match="gone"):
        train(Training(tmp_path, fails_at=5, every_steps=2), group())
    assert torch.equal(train(Training(tmp_path, every_steps=2), group()), whole)


@both
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("stops_at", [-1, 7], ids=["to the end", "stopped early"])
def test_a_trainer_is_not_warned_of_dropped_changes(
    train: Any, overlap: bool, stops_at: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(Training(tmp_path, stops_at=stops_at, overlap=overlap), alone(tmp_path)())
    assert warnings_in(caplog) == []


@both
def test_the_options_reach_a_group_and_no_address(train: Any, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="outliers is 'drop'"):
        train(Training(tmp_path, outliers="drop"), alone(tmp_path)())
    with pytest.raises(ConfigError, match="peers is no Group"):
        train(Training(tmp_path), "127.0.0.1:1")
    with pytest.raises(ConfigError, match="model is a dict"):
        train(Training(tmp_path, model={"weight": torch.ones(1)}), alone(tmp_path)())
