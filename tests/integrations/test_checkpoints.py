"""The checkpoints of transformers and Lightning have the global weights. Momentum moves each update further, so
these are never the site's own."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader

from tests.integrations.test_callbacks import Classifier, Images, lone_group, pytestmark, stored_bias

__all__ = ["pytestmark"]

MOMENTUM = 0.5


def train_transformers(folder: Path, every_steps: int | None, **arguments: Any) -> tuple[Any, Tensor]:
    """Three epochs of three steps. Returns the trainer, and the final bias of the group."""
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    usual = {"per_device_train_batch_size": 8, "use_cpu": True, "report_to": "none", "dataloader_pin_memory": False}
    given = TrainingArguments(str(folder / "kept"), disable_tqdm=True, learning_rate=0.01, **usual, **arguments)
    metrics = ["eval_loss"] if given.load_best_model_at_end else []  # a lone site has no masks
    callback = FederatedCallback(lone_group(folder), every_steps=every_steps, momentum=MOMENTUM, metrics=metrics)
    trainer = Trainer(Classifier(), given, train_dataset=Images(), eval_dataset=Images(), callbacks=[callback])
    trainer.train()
    return trainer, stored_bias(folder)


BEST = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}


@pytest.mark.parametrize(
    ("every_steps", "arguments", "saved"),
    [
        pytest.param(None, {}, [9], id="defaults"),
        pytest.param(None, {"save_steps": 4}, [6, 9], id="by steps"),
        pytest.param(None, {"save_strategy": "epoch"}, [3, 6, 9], id="by epochs"),
        pytest.param(None, {"save_strategy": "no"}, [], id="never"),
        pytest.param(None, BEST, [3, 6, 9], id="the best"),
        pytest.param(2, {"save_strategy": "epoch"}, [4, 6, 9], id="an epoch ends within a round"),
        pytest.param(4, {}, [9], id="the last round is short"),
    ],
)
def test_the_trainer_saves_only_after_exchanges(
    every_steps: int | None, arguments: dict[str, Any], saved: list[int], tmp_path: Path
) -> None:
    trainer, final = train_transformers(tmp_path, every_steps, **arguments)
    assert sorted(each.name for each in (tmp_path / "kept").iterdir()) == [f"checkpoint-{step}" for step in saved]
    assert torch.equal(trainer.model.net[1].bias, final)
    for step in [trainer.state.best_global_step] if arguments is BEST else saved[-1:]:
        assert torch.equal(load_file(tmp_path / f"kept/checkpoint-{step}/model.safetensors")["net.1.bias"], final)
    if arguments is BEST:
        assert [row["step"] for row in trainer.state.log_history if "eval_loss" in row] == saved
        assert trainer.state.best_model_checkpoint.endswith(f"checkpoint-{trainer.state.best_global_step}")


@pytest.mark.parametrize("arguments", [{"eval_strategy": "epoch"}, {"eval_strategy": "steps", "eval_steps": 3}])
def test_the_trainer_s_last_score_is_that_of_the_final_model(arguments: dict[str, Any], tmp_path: Path) -> None:
    trainer, _ = train_transformers(tmp_path, None, **arguments)
    scores = [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]
    assert len(scores) == 3
    assert scores[-1] == trainer.evaluate()["eval_loss"]


@pytest.mark.parametrize(
    ("every_steps", "checkpoint", "arguments", "files"),
    [
        pytest.param(None, {}, {}, ["epoch=2-step=9"], id="defaults"),
        pytest.param(None, {"every_n_train_steps": 3}, {}, ["epoch=2-step=9"], id="saved before the exchange"),
        pytest.param(None, {"every_n_train_steps": 2, "save_last": True}, {}, ["epoch=2-step=9", "last"], id="steps"),
        pytest.param(None, {}, {"check_val_every_n_epoch": 2}, ["epoch=2-step=9"], id="rare validations"),
        pytest.param(2, {}, {}, ["epoch=2-step=9"], id="rounds of two steps"),
        pytest.param(4, {}, {"max_steps": 9}, ["epoch=2-step=9"], id="the last round is short"),
    ],
)
def test_lightning_s_last_checkpoint_has_the_final_model(
    every_steps: int | None, checkpoint: dict[str, Any], arguments: dict[str, Any], files: list[str], tmp_path: Path
) -> None:
    final = train_lightning(tmp_path, every_steps, checkpoint, arguments)
    kept = {each.stem: each for each in (tmp_path / "kept").iterdir()}
    assert kept.keys() == set(files)
    for name in files:
        assert torch.equal(torch.load(kept[name])["state_dict"]["net.1.bias"], final)  # noqa: TID251 - our own file


def test_lightning_s_best_checkpoint_is_the_result_of_the_run(tmp_path: Path) -> None:
    result = train_lightning(tmp_path, None, {"monitor": "age", "save_last": True}, {}, metrics="age")
    kept = {each.stem: torch.load(each) for each in (tmp_path / "kept").iterdir()}  # noqa: TID251 - our own files
    assert {name: each["global_step"] for name, each in kept.items()} == {"epoch=0-step=3": 3, "last": 9}
    assert torch.equal(kept["epoch=0-step=3"]["state_dict"]["net.1.bias"], result)
    assert not torch.equal(kept["last"]["state_dict"]["net.1.bias"], result)


@pytest.mark.parametrize(("interval", "warnings"), [(1, 1), (1.0, 0)])
def test_lightning_warns_once_if_own_weights_can_be_the_best(
    interval: float, warnings: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """With overlap, no round has a pooled score, so a checkpoint goes by the trainer's own validations."""
    train_lightning(tmp_path, None, {"monitor": "age"}, {"val_check_interval": interval}, overlap=True)
    assert caplog.text.count("set val_check_interval") == warnings


def train_lightning(
    folder: Path, every_steps: int | None, checkpoint: dict[str, Any], arguments: dict[str, Any], **options: Any
) -> Tensor:
    """Three epochs of three steps. Returns the bias of the run's result."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from p2pfl.integrations.lightning import FederatedCallback

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

        def training_step(self, x: Tensor, at: int) -> Tensor:
            return (self.net(x) - 1).square().mean()

        def validation_step(self, x: Tensor, at: int) -> None:
            self.log("age", float(self.global_step))

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    loader = DataLoader(torch.ones(12, 64) / 8, batch_size=4)
    federated = FederatedCallback(lone_group(folder), every_steps=every_steps, momentum=MOMENTUM, **options)
    trainer = Trainer(
        accelerator="cpu", max_epochs=3, logger=False, enable_progress_bar=False, enable_model_summary=False,
        callbacks=[federated, ModelCheckpoint(folder / "kept", **checkpoint)], **arguments,
    )  # fmt: skip
    trainer.fit(Module(), loader, loader)
    return stored_bias(folder)


def test_a_trainer_that_stops_early_ends_with_its_best_and_saves_its_last(tmp_path: Path) -> None:
    from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    given = TrainingArguments(
        str(tmp_path / "kept"), disable_tqdm=True, use_cpu=True, report_to="none", dataloader_pin_memory=False,
        per_device_train_batch_size=8, eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True,
        metric_for_best_model="loss", greater_is_better=True, learning_rate=0.001,
    )  # fmt: skip
    federated = FederatedCallback(lone_group(tmp_path), momentum=MOMENTUM, metrics=["eval_loss"])
    callbacks = [federated, EarlyStoppingCallback(1, 100.0)]
    trainer = Trainer(Classifier(), given, train_dataset=Images(), eval_dataset=Images(), callbacks=callbacks)
    trainer.train()
    assert (trainer.state.best_global_step, trainer.state.global_step) == (3, 6)
    last = load_file(tmp_path / "kept/checkpoint-6/model.safetensors")["net.1.bias"]
    best = load_file(tmp_path / "kept/checkpoint-3/model.safetensors")["net.1.bias"]
    assert torch.equal(trainer.model.net[1].bias, best)
    assert not torch.equal(last, best)


@pytest.mark.parametrize("fails", [False, True], ids=["stops", "fails"])
def test_lightning_ends_early_with_its_last_exchange(fails: bool, tmp_path: Path) -> None:
    """It ends after one round. `WeightAveraging` puts weights of its own into the model at an orderly end."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging

    from p2pfl.integrations.lightning import FederatedCallback

    exchanged: list[Tensor] = []

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

        def training_step(self, x: Tensor, at: int) -> Tensor:
            if self.global_step == 4:
                raise OSError("the data are gone")
            return (self.net(x) - 1).square().mean()

        def on_train_epoch_end(self) -> None:
            exchanged.append(self.net[1].bias.detach().clone())
            self.trainer.should_stop = not fails

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    module, loader = Module(), DataLoader(torch.ones(12, 64) / 8, batch_size=4)
    kept = ModelCheckpoint(tmp_path / "kept", save_last=True)
    trainer = Trainer(
        accelerator="cpu", max_epochs=9, logger=False, enable_progress_bar=False, enable_model_summary=False,
        callbacks=[WeightAveraging(), FederatedCallback(lone_group(tmp_path), momentum=MOMENTUM), kept],
    )  # fmt: skip
    with pytest.raises(OSError, match="gone") if fails else nullcontext():
        trainer.fit(module, loader)
    [common] = exchanged
    assert torch.equal(module.net[1].bias, common)
    saved = torch.load(tmp_path / "kept/last.ckpt")  # noqa: TID251 - our own file
    assert torch.equal(saved["current_model_state"]["net.1.bias"], common)
