"""The contrastive task against a loop that follows the paper, and the probe against scikit-learn."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.probe import _balanced
from p2pfl.learn.training.batches import step_rows
from p2pfl.rounds.seeds import seed_of

pytestmark = pytest.mark.slow
TEMPERATURE, LR = 0.5, 0.2
COURSE = """
course = { name = "fedavg", rounds = 2 }
topology.n = 3
data = { task = "contrastive", augment = ["affine", "noise"], subsample = 0.1 }
metrics.own = ["probe_50"]
"""


def course(name: str = "fedavg", **tables: dict[str, Any]) -> Setup:
    usual: dict[str, Any] = {
        "course": {"name": name, "rounds": 2},
        "topology": {"n": 4},
        "data": {"task": "contrastive", "augment": ["affine", "noise"], "temperature": TEMPERATURE, "subsample": 0.02},
        "model": {"hidden": [8]},
        "train": {"batch_size": 6, "lr": LR},
    }
    return prepare(from_mapping({key: usual.get(key, {}) | tables.get(key, {}) for key in usual | tables}))


def loaded(setup: Setup, params: Tensor) -> nn.Module:
    """A module of its own with these weights."""
    module = setup.model.copy().module
    for weight, view in zip(module.parameters(), setup.model.layout.views(params), strict=True):
        weight.data = view.clone()
    return module


def nt_xent(z: Tensor, others: Tensor | None = None) -> Tensor:
    """Equation 1 of the paper, view by view."""
    losses = []
    for at, view in enumerate(z):
        candidates = torch.cat((z[:at], z[at + 1 :], *(() if others is None else (others,))))
        every = (functional.cosine_similarity(view[None], candidates) / TEMPERATURE).exp()
        own = (functional.cosine_similarity(view, z[(at + len(z) // 2) % len(z)], 0) / TEMPERATURE).exp()
        losses.append(-(own / every.sum()).log())
    return torch.stack(losses).mean()


def trained(setup: Setup, params: Tensor, seat: int, round: int, loss: Any = nt_xent) -> Tensor:
    """One client's training with torch's optimizer, on the views that the course draws."""
    module, shard = loaded(setup, params), setup.shards[seat]
    optimizer = torch.optim.SGD(module.parameters(), LR)
    for rows, seed in step_rows(shard, setup.config.train, seed_of(setup.config.seed, "fit", round, seat)):
        optimizer.zero_grad()
        loss(module.projection(module.encoder(setup.model.task.batch(shard, rows, seed).inputs))).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def averaged(setup: Setup, models: dict[int, Tensor]) -> Tensor:
    return sum(len(setup.shards[seat]) * each for seat, each in models.items()) / len(setup.dataset.train_indices)


def test_a_course_is_simclr_with_federated_averaging() -> None:
    setup = course()
    params = setup.model.initial
    for round in range(2):
        params = averaged(setup, {seat: trained(setup, params, seat, round) for seat in setup.shards})
    torch.testing.assert_close(simulate(setup).params, params)
    assert (params - setup.model.initial).norm() > 0.05


def test_a_batch_has_two_different_views_of_each_example() -> None:
    setup = course(data={"augment": ["noise"]})
    rows = setup.dataset.train_indices[:20]
    for seed in (None, 3):
        first, second = setup.model.task.batch(setup.dataset.train, rows, seed).inputs.chunk(2)
        assert (first - setup.dataset.x[rows]).std() == pytest.approx(0.1, rel=0.1)
        assert (first - second).std() == pytest.approx(0.1 * 2**0.5, rel=0.1)


@pytest.mark.smoke
def test_the_probe_is_ridge_regression_on_normalised_features() -> None:
    linear = pytest.importorskip("sklearn.linear_model")
    setup = course(data={"subsample": 0.4}, model={"hidden": [32]})
    data, params = setup.dataset, setup.model.initial
    features = functional.normalize(loaded(setup, params).encoder(data.x)).detach().double()
    few = _balanced(data)[:50]
    assert data.y[few].bincount().tolist() == [5] * 10
    assert torch.isin(few, data.train_indices).all()
    found = evaluate(params, setup.model, data.test, 100, ["probe", "probe_50"]).own
    for name, rows in (("probe", data.train_indices), ("probe_50", few)):
        ridge = linear.Ridge(0.1, fit_intercept=False).fit(features[rows], functional.one_hot(data.y[rows]))
        right = ridge.predict(features[data.test_indices]).argmax(1) == data.y[data.test_indices].numpy()
        assert found[name] == pytest.approx(right.mean())


def test_examples_need_no_labels_and_peers_need_no_server() -> None:
    tables = {"course": {"name": "dpsgd", "rounds": 1}, "topology": {"n": 3}}
    config = from_mapping({**tables, "data": {"task": "contrastive", "augment": ["noise"]}})
    setup = prepare(config, data={"x": torch.rand(40, 5, generator=torch.Generator().manual_seed(0))})
    assert simulate(setup).rounds[-1].metrics["loss"] > 0


def test_a_run_gives_an_encoder(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "course.toml").write_text(COURSE)
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path), "--run", "run"]) == 0
    assert "probe_50" in capsys.readouterr().out
    encoder, weights = p2pfl.load_run(tmp_path / "run"), load_file(tmp_path / "run" / "model.safetensors")
    assert encoder(torch.zeros(3, 1, 8, 8)).shape == (3, 128)
    assert torch.equal(encoder.encoder[1].weight, weights["encoder.1.weight"])
    assert main(["predict", str(tmp_path / "run"), "digits"]) == 2
    assert "data.task" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"data": {"augment": []}}, "data.augment"),
        ({"data": {"temperature": 0.0}}, "data.temperature"),
        ({"model": {"loss": "mse"}}, "model.loss"),
        ({"train": {"accumulate": 2}}, "train.accumulate"),
        ({"metrics": {"own": ["f1"]}}, "metrics.own"),
        ({"metrics": {"own": ["probe"]}, "data": {"task": "classification"}}, "metrics.own"),
    ],
)
def test_settings_that_cannot_work_are_refused(tables: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        course(**tables)


PROBE = """
from torch import nn

class Encoder(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 32), nn.Tanh())

class Probe(nn.Module):
    def __init__(self, outputs, frozen=False):
        super().__init__()
        self.encoder, self.head = Encoder().requires_grad_(not frozen), nn.Linear(32, outputs)

    def forward(self, x):
        return self.head(self.encoder(x).detach())
"""


def test_a_probe_is_trained_on_the_encoder_of_a_run(tmp_path: Path) -> None:
    (file := tmp_path / "probe.py").write_text(PROBE)
    (tmp_path / "course.toml").write_text(f'{COURSE}model.name = "{file}:Encoder"')
    arguments = ["--runs", str(tmp_path), "--run", "run", "--code", f"{file}:Encoder"]
    assert main(["simulate", str(tmp_path / "course.toml"), *arguments]) == 0
    model = {"name": f"{file}:Probe", "start": str(tmp_path / "run")}
    tables = {"course": {"name": "fedavg", "rounds": 5}, "topology": {"n": 3}, "train": {"lr": 0.5}}
    setup = prepare(from_mapping({**tables, "model": model}))
    found = simulate(setup)
    encoder = load_file(tmp_path / "run" / "model.safetensors")["encoder.1.weight"]
    torch.testing.assert_close(loaded(setup, found.params).encoder[1].weight.data, encoder)
    assert found.rounds[-1].metrics["accuracy"] > 0.6
    with pytest.raises(ConfigError, match=r"model\.start.*encoder\.1\.weight"):
        prepare(from_mapping({**tables, "model": model | {"parameters": {"frozen": True}}}))
