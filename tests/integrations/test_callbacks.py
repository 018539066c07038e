"""The trainers of transformers and Lightning as sites of a group, alone and on a star."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from p2pfl import Group
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.integrations.runs import agreed_rounds
from p2pfl.learn.training.corrected import CorrectedSteps
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import as_after_a_kill
from tests.script.course_backend.stars import star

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
    """As transformers has them."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.net(x)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def lone_group(folder: Path) -> Group:
    address = f"127.0.0.1:{free_port()}"
    as_after_a_kill()
    return Group(peers=address, listen=address, masked=False, folder=folder / "state")


def stored_bias(folder: Path) -> Tensor:
    """That of the global model in the folder of `lone_group`."""
    assert main(["export", str(folder / "state"), "--to", str(folder / "export")]) == 0
    return load_file(folder / "export/model.safetensors")["net.1.bias"]


def transformers_trainer(group: Any, folder: Path, epochs: int, **more: Any) -> tuple[Any, nn.Module, Any]:
    from transformers import Trainer, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    model = Classifier()
    arguments = TrainingArguments(
        str(folder / "trainer"), num_train_epochs=epochs, per_device_train_batch_size=8, use_cpu=True, report_to="none",
        logging_steps=1, disable_tqdm=True, save_strategy="no", dataloader_pin_memory=False,
    )  # fmt: skip
    callback = FederatedCallback(group, model=model.net, **more)
    trainer = Trainer(model, arguments, train_dataset=Images(), callbacks=[callback])
    return trainer.train, model.net, lambda: trainer.state.global_step


def lightning_trainer(group: Any, folder: Path, epochs: int, **more: Any) -> tuple[Any, nn.Module, Any]:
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
    module = Module()
    trainer = Trainer(
        accelerator="cpu", max_epochs=epochs, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, default_root_dir=folder,
        callbacks=[FederatedCallback(group, model=module.net, **more)],
    )  # fmt: skip
    return lambda: trainer.fit(module, DataLoader(data, batch_size=8)), module.net, lambda: trainer.global_step


both = pytest.mark.parametrize("make", [transformers_trainer, lightning_trainer])


def on_a_star(make: Any, folder: Path, algorithm: str, rounds: int, **more: Any) -> tuple[nn.Module, int]:
    """Train for three epochs, beside a plain loop that is the server too. Returns the trainer's model and steps."""
    first, second = star(folder, 2, f'name = "{algorithm}"')
    other = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    start = other[1].weight.detach().clone()

    def loop() -> None:
        optimizer = torch.optim.SGD(other.parameters(), 0.1)
        with first as group:
            if more.get("every_steps"):
                assert agreed_rounds(group, rounds, 9) == rounds
            for each in group.rounds(other, rounds):
                optimizer.zero_grad()
                optimizer.step()  # without gradients, so all change is the trainer's
                each.average(EXAMPLES)
                assert len(group.contributors) == 2

    train, model, steps_of = make(second, folder, 3, **more)
    with ThreadPoolExecutor(1) as pool:
        beside = pool.submit(loop)
        train()
        beside.result()
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)
    assert not torch.equal(other[1].weight, start)
    return model, steps_of()


@both
@pytest.mark.parametrize(("every", "rounds"), [(None, 3), (2, 5)], ids=["epochs", "steps"])
def test_a_trainer_plays_a_star_to_its_end(make: Any, every: int | None, rounds: int, tmp_path: Path) -> None:
    """Three batches in an epoch."""
    _, steps = on_a_star(make, tmp_path, "fedavg", rounds, every_steps=every)
    assert steps == 9


@both
def test_the_gradients_of_a_trainer_are_corrected_once_in_each_step(
    make: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    corrected, correct = [], CorrectedSteps._correct

    def watched(steps: CorrectedSteps, weights: list[Tensor], scale: None) -> None:
        if with_gradients := [id(weight) for weight in weights if weight.grad is not None]:
            corrected.append(with_gradients)
        correct(steps, weights, scale)

    monkeypatch.setattr(CorrectedSteps, "_correct", watched)
    model, _ = on_a_star(make, tmp_path, "fedprox", 3)
    assert corrected == [[id(weight) for weight in model.parameters()]] * 9


@both
def test_mistakes(make: Any, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="every_steps is 0; it must be at least 1, or None to exchange after each"):
        make(Group(), tmp_path, 2, every_steps=0)
    for peers, more in (("hub:7700", {}), (["a:1", "b:1"], {"course": "job.toml"}), (None, {"listen": ":7700"})):
        with pytest.raises(ConfigError, match=r"^peers .*FederatedCallback\(group\)$"):
            make(peers, tmp_path, 2, **more)
    for name in ("evaluate", "network_key"):
        with pytest.raises(ConfigError, match=rf"^{name} .*FederatedCallback\(group\)$"):
            make(Group(), tmp_path, 2, **{name: print})


@pytest.mark.parametrize("averaging", [False, True])
def test_lightning_scores_the_weights_that_it_keeps(averaging: bool, tmp_path: Path) -> None:
    """Momentum moves each update further, so the global weights are not the site's own."""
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
    kept = ModelCheckpoint(tmp_path / "kept", monitor="score", mode="max", save_top_k=-1)
    with lone_group(tmp_path) as group:
        federated = FederatedCallback(group, momentum=0.5, metrics=["loss", "score"])
        callbacks = [federated, kept, *[WeightAveraging()] * averaging]
        trainer = Trainer(
            accelerator="cpu", max_epochs=3, logger=False, enable_progress_bar=False, enable_model_summary=False,
            callbacks=callbacks,
        )  # fmt: skip
        trainer.fit(module, loader, loader)
        sent = [each["value"] for each in group.history if each["name"] == "loss"]
    assert len(kept.best_k_models) == 3
    for file, score in kept.best_k_models.items():
        torch.testing.assert_close(Module.load_from_checkpoint(file).net[1].bias.mean(), score)
    assert torch.equal(stored_bias(tmp_path), module.net[1].bias)
    assert sent == pytest.approx(np.reshape(losses, (3, 2)).mean(1), rel=1e-3)
