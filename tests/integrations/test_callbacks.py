"""The trainers of transformers and Lightning as clients of a course, whose server is in this process."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from p2pfl.errors import ConfigError
from p2pfl.learn.training.corrected import CorrectedSteps
from tests.app.client.test_training_loop import COURSE, hub, mine

pytestmark = [
    pytest.mark.slow,
    pytest.mark.sockets,
    pytest.mark.filterwarnings("ignore::FutureWarning"),  # Lightning uses what torch will remove
    pytest.mark.filterwarnings("ignore:.*does not have many workers:UserWarning"),
]

EXAMPLES = 20


class Images(Dataset[dict[str, Tensor]]):
    def __len__(self) -> int:
        return EXAMPLES

    def __getitem__(self, at: int) -> dict[str, Tensor]:
        return {"x": torch.full((64,), at / EXAMPLES), "labels": torch.tensor(at % 10)}


class Classifier(nn.Module):
    """As transformers has them. The course trains its only part."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.net(x)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def transformers_trainer(address: str, folder: Path, epochs: int, **more: Any) -> tuple[Any, nn.Module, Any]:
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    model = Classifier()
    arguments = TrainingArguments(
        str(folder / "trainer"), num_train_epochs=epochs, per_device_train_batch_size=8, use_cpu=True, report_to="none",
        logging_steps=1, disable_tqdm=True, save_strategy="no", dataloader_pin_memory=False,
    )  # fmt: skip
    callback = FederatedCallback(address, **mine(folder), **more)
    trainer = Trainer(model, arguments, train_dataset=Images(), callbacks=[callback])
    return trainer.train, model.net, lambda: trainer.state.global_step


def lightning_trainer(address: str, folder: Path, epochs: int, **more: Any) -> tuple[Any, nn.Module, Any]:
    from lightning.pytorch import LightningModule, Trainer

    from p2pfl.integrations.lightning import FederatedCallback

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

        def training_step(self, batch: list[Tensor], at: int) -> Tensor:
            loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
            self.log("train_loss", loss, on_epoch=True)
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.Adam(self.parameters(), lr=0.01)

    items = [(each["x"], each["labels"]) for each in map(Images().__getitem__, range(EXAMPLES))]
    data = TensorDataset(torch.stack([x for x, _ in items]), torch.stack([y for _, y in items]))
    trainer = Trainer(
        accelerator="cpu", max_epochs=epochs, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, default_root_dir=folder,
        callbacks=[FederatedCallback(address, **mine(folder), **more)],
    )  # fmt: skip
    module = Module()
    return lambda: trainer.fit(module, DataLoader(data, batch_size=8)), module.net, lambda: trainer.global_step


@pytest.mark.costly
@pytest.mark.parametrize("make", [transformers_trainer, lightning_trainer])
@pytest.mark.parametrize(("every", "steps"), [(None, 9), (2, 6)], ids=["epochs", "steps"])
async def test_a_trainer_plays_a_course_to_its_end(make: Any, every: int | None, steps: int, tmp_path: Path) -> None:
    """Three batches in an epoch, and three rounds. It stops with the course, though it has epochs left."""
    async with hub(tmp_path) as (address, run):
        train, model, steps_of = make(address, tmp_path, 10, every_steps=every)
        await asyncio.to_thread(train)
        told = await run
    assert steps_of() == steps
    final = load_file(told.path / "model.safetensors")
    assert np.array_equal(final["1.weight"], model[1].weight.detach().numpy())
    [folder] = (tmp_path / "runs").iterdir()
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert [row["round"] for row in rows] == [1, 2, 3]
    assert json.loads((told.path / "report.json").read_bytes())["metrics"]["train_loss"] > 0
    assert json.loads((folder / "run.json").read_bytes())["ended"]


@pytest.mark.costly(but=["transformers_trainer"])
@pytest.mark.parametrize("make", [transformers_trainer, lightning_trainer])
async def test_a_trainer_with_too_few_epochs(make: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with hub(tmp_path) as (address, _):
        train, _, _ = make(address, tmp_path, 2)
        await asyncio.to_thread(train)
    assert "now holds the global weights with which round 3 began" in caplog.text
    assert "the course has up to 3 more rounds, but this training ends after 2 of them; raise" in caplog.text
    assert "leaves before the end of the course" in caplog.text


@pytest.mark.costly
@pytest.mark.parametrize("make", [transformers_trainer, lightning_trainer])
async def test_the_gradients_of_a_trainer_are_corrected_once_in_each_step(
    make: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    had_gradients, correct = [], CorrectedSteps._correct

    def watched(steps: CorrectedSteps, weights: list[Tensor], scale: None) -> None:
        had_gradients.append([weight.grad is not None for weight in weights])
        correct(steps, weights, scale)

    monkeypatch.setattr(CorrectedSteps, "_correct", watched)
    async with hub(tmp_path, COURSE.replace("fedavg", "fedprox")) as (address, run):
        train, model, _ = make(address, tmp_path, 10)
        await asyncio.to_thread(train)
        told = await run
    assert had_gradients == [[True, True]] * 9
    assert np.array_equal(load_file(told.path / "model.safetensors")["1.weight"], model[1].weight.detach().numpy())


def test_mistakes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="every_steps is 0; it must be at least 1, or None to exchange after each"):
        transformers_trainer("hub:7700", tmp_path, 2, every_steps=0)


@pytest.mark.costly
@pytest.mark.parametrize("averaging", [False, True])
async def test_lightning_scores_the_weights_that_it_keeps(averaging: bool, tmp_path: Path) -> None:
    """The server moves each update further, so the global weights are not the site's own."""
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging

    from p2pfl.integrations.lightning import FederatedCallback

    losses: list[float] = []

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

        def training_step(self, x: Tensor, at: int) -> Tensor:
            loss = (self.net(x) - 1).square().mean()
            losses.append(loss.item())
            self.log("loss", loss, on_step=False, on_epoch=True)
            return loss

        def validation_step(self, x: Tensor, at: int) -> None:
            self.log("score", self.net[1].bias.mean())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    module, loader = Module(), DataLoader(torch.ones(8, 64) / 8, batch_size=4)
    kept = ModelCheckpoint(tmp_path / "kept", monitor="score", save_top_k=-1)
    async with hub(tmp_path, COURSE.replace('"fedavg"', '"fedavgm"')) as (address, run):
        callbacks = [FederatedCallback(address, **mine(tmp_path)), kept, *[WeightAveraging()] * averaging]
        trainer = Trainer(
            accelerator="cpu", max_epochs=9, logger=False, enable_progress_bar=False, enable_model_summary=False,
            callbacks=callbacks,
        )  # fmt: skip
        await asyncio.to_thread(trainer.fit, module, loader, loader)
        told = await run
    assert len(kept.best_k_models) == 3
    for file, score in kept.best_k_models.items():
        torch.testing.assert_close(Module.load_from_checkpoint(file).net[1].bias.mean(), score)
    assert np.array_equal(load_file(told.path / "model.safetensors")["1.bias"], module.net[1].bias.detach().numpy())
    [folder] = (tmp_path / "runs").iterdir()
    sent = [json.loads(line)["metrics"]["loss"] for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert sent == pytest.approx(np.reshape(losses, (3, 2)).mean(1), rel=1e-3)
