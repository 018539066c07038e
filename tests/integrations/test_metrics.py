"""The callbacks pool the metrics that a script names."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from p2pfl import Group
from p2pfl.errors import ConfigError, InvalidTree
from tests.end_to_end.process import free_port
from tests.integrations import test_rounds
from tests.integrations.test_rounds import ScriptedGroup

pytestmark = test_rounds.pytestmark

ROUNDS = 3
TRAINING = torch.linspace(0, 1, 6)[:, None]
VALIDATION = torch.linspace(1, 2, 4)[:, None]


def loss_of(net: nn.Module, x: Tensor) -> Tensor:
    return ((net(x) - 3 * x) ** 2).mean()


def transformers(net: nn.Module, group: Any, folder: Path, *, evaluates: bool = True, **options: Any) -> int:
    """Returns the number of evaluations that other callbacks have seen."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from p2pfl.integrations.transformers import FederatedCallback

    seen = []

    class Watcher(TrainerCallback):
        def on_evaluate(self, *arguments: Any, **more: Any) -> None:
            seen.append(1)

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = net

        def forward(self, labels: Tensor) -> dict[str, Tensor]:
            return {"loss": loss_of(self.net, labels)}

    arguments = TrainingArguments(
        str(folder), num_train_epochs=ROUNDS, per_device_train_batch_size=2, per_device_eval_batch_size=2, use_cpu=True,
        learning_rate=0.1, disable_tqdm=True, save_strategy="no", eval_strategy="epoch" if evaluates else "no",
    )  # fmt: skip
    Trainer(
        Model(),
        arguments,
        train_dataset=[{"labels": x} for x in TRAINING],
        eval_dataset=[{"labels": x} for x in VALIDATION] if evaluates else None,
        callbacks=[FederatedCallback(group, model=net, **options), Watcher()],
    ).train()
    return len(seen)


def lightning(net: nn.Module, group: Any, folder: Path, *, evaluates: bool = True, **options: Any) -> int:
    import lightning.pytorch as library

    from p2pfl.integrations.lightning import FederatedCallback

    class Module(library.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = net

        def training_step(self, batch: Tensor, at: int) -> Tensor:
            self.log("last_loss", loss := loss_of(self.net, batch), on_epoch=True)
            return loss

        def validation_step(self, batch: Tensor, at: int) -> None:
            self.log("eval_loss", loss_of(self.net, batch))
            self.log("valid_loss", loss_of(self.net, batch), on_step=True)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    seen = []
    watcher = library.callbacks.LambdaCallback(on_validation_end=lambda *_: seen.append(1))
    library.Trainer(
        accelerator="cpu", max_epochs=ROUNDS, logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, num_sanity_val_steps=0, limit_val_batches=None if evaluates else 0,
        callbacks=[FederatedCallback(group, model=net, **options), watcher],
    ).fit(Module(), DataLoader(TRAINING, batch_size=2, shuffle=True), DataLoader(VALIDATION, batch_size=3))  # fmt: skip
    return len(seen)


both = pytest.mark.parametrize("train", [transformers, lightning])


class RecordingGroup(ScriptedGroup):
    def __init__(self, error: Exception | None = None) -> None:
        super().__init__(*range(ROUNDS), count=ROUNDS)
        self.pooled: list[tuple[dict[str, float], float]] = []
        self._error = error

    def average(self, tree: Any, weight: float = 1, *, name: str = "") -> Any:
        if not name:  # the call that agrees on the rounds has one
            self.pooled.append((tree, weight))
            if self._error:
                raise self._error
            return tree
        return super().average(tree, weight, name=name)


@both
@pytest.mark.parametrize("topology", ["peers", "star"])
def test_a_pooled_metric_is_that_of_all_examples_together(train: Any, topology: str, tmp_path: Path) -> None:
    *hosts, server = [f"127.0.0.1:{free_port()}" for _ in range(4)]
    place: dict[str, Any] = (
        {"peers": hosts} if topology == "peers" else {"peers": server, "topology": "star", "sites": 3}
    )
    others_rows = [torch.linspace(-1, 0, 11)[:, None], torch.linspace(4, 5, 2)[:, None]]

    def other(host: str, rows: Tensor) -> tuple[list[float], list[float]]:
        net = nn.Linear(1, 1)
        by_hand = []
        with Group(listen=host, **place) as group:
            for round in group.rounds(net, ROUNDS):
                net.bias.data += 1
                round.average(5)
                group.average({"eval_loss": loss_of(net, rows).item()}, weight=len(rows))
                by_hand.append(loss_of(net, torch.cat([VALIDATION, *others_rows])).item())
            return [each["value"] for each in group.history if each["name"] == "eval_loss"], by_hand

    with ThreadPoolExecutor(3) as pool:
        if topology == "star":
            pool.submit(asyncio.run, Group(listen=server, topology="star", sites=3).serve())
        others = pool.map(other, hosts[1:], others_rows)
        train(nn.Linear(1, 1), Group(listen=hosts[0], **place), tmp_path, metrics=["eval_loss"])
        for pooled, by_hand in others:
            assert len(pooled) == ROUNDS
            assert pooled == pytest.approx(by_hand, rel=1e-4)


@both
def test_the_local_state_is_saved_after_the_evaluation(train: Any, tmp_path: Path) -> None:
    """So it has what the trainer decides by that. A site that is killed in between runs the round again."""
    net = nn.Linear(1, 1)
    saves = []

    def count_saves(*_: Any) -> None:
        if not torch.is_grad_enabled():
            saves.append(len([*(tmp_path / "state").glob("local-state-*-[0-9]*")]))

    net.register_forward_hook(count_saves)
    group = test_rounds.alone(tmp_path)()
    train(net, group, tmp_path, metrics=["eval_loss"], local=[{"step": 0}])
    assert saves[0] == 0
    assert saves[-1] > 0


@both
@pytest.mark.parametrize("every", [None, 4])
def test_only_named_metrics_leave_and_the_training_stays_as_it_was(
    train: Any, every: int | None, tmp_path: Path
) -> None:
    ends = []
    for names in ([], ["loss", "eval_loss"]):
        torch.manual_seed(0)
        evaluations = train(
            net := nn.Linear(1, 1), group := RecordingGroup(), tmp_path, metrics=names, every_steps=every
        )
        ends.append((evaluations, net.weight.item(), net.bias.item()))
        calls = [(*tree, weight) for tree, weight in group.pooled]
        expected = [call for trained in group.weights for call in (("eval_loss", 4), ("loss", trained))]
        assert calls == (expected if names else [])
    assert ends[0] == ends[1]
    assert group.pooled[-2][0]["eval_loss"] == pytest.approx(loss_of(net, VALIDATION).item())


@both
def test_the_loss_is_the_mean_of_the_round(train: Any, tmp_path: Path) -> None:
    net = nn.Linear(1, 1)
    net.register_forward_hook(lambda _, __, output: output * 0)
    train(net, group := RecordingGroup(), tmp_path, evaluates=False, metrics="loss")
    assert [tree["loss"] for tree, _ in group.pooled] == pytest.approx([loss_of(net, TRAINING).item()] * ROUNDS)


@both
@pytest.mark.parametrize("evaluates", [True, False])
def test_an_unknown_name_is_refused_with_the_known_ones(train: Any, evaluates: bool, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"metrics has 'eval_los'.*'loss'") as caught:
        train(nn.Linear(1, 1), RecordingGroup(), tmp_path, evaluates=evaluates, metrics=["eval_los"])
    assert ("'eval_loss'" in str(caught.value)) == evaluates


def test_a_metric_that_lightning_logs_on_each_step_has_its_logged_name_too(tmp_path: Path) -> None:
    lightning(net := nn.Linear(1, 1), group := RecordingGroup(), tmp_path, metrics=["valid_loss", "valid_loss_epoch"])
    loss = pytest.approx(loss_of(net, VALIDATION).item())
    assert group.pooled[-2:] == [({"valid_loss": loss}, 4), ({"valid_loss_epoch": loss}, 4)]


def test_a_metric_that_cannot_be_pooled_costs_only_its_point(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    transformers(nn.Linear(1, 1), group := RecordingGroup(InvalidTree("not finite")), tmp_path, metrics=["loss"])
    assert len(group.weights) == ROUNDS
    assert "loss is not pooled in this round: not finite" in caplog.text


@pytest.mark.parametrize(
    ("peers", "options"),
    [
        (ScriptedGroup(), {"metrics": "loss", "overlap": True}),
        (ScriptedGroup(), {"metrics": True}),
    ],
)
def test_metrics_that_cannot_take_effect_are_refused(peers: Any, options: dict[str, Any]) -> None:
    from p2pfl.integrations.transformers import FederatedCallback

    with pytest.raises(ConfigError, match=r"^metrics"):
        FederatedCallback(peers, **options)
