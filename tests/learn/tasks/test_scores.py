"""Models that return a tuple, a dict or an object."""

import logging
from pathlib import Path
from typing import Any

import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.trained_models.predictions import outputs_of
from p2pfl.course.trained_models.trained_model import open_run
from p2pfl.errors import ConfigError
from p2pfl.results.inference.exported import WholeModel

pytestmark = pytest.mark.slow

SOURCE = """
from collections import namedtuple
from types import SimpleNamespace
import torch
from torch import nn

Pair = namedtuple("Pair", "logits hidden")

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(4, 3), nn.Linear(3, 3)

    def forward(self, x):
        h = self.body(x).tanh()
        s = self.head(h)
        return RETURNED

def loss(outputs, y):
    hidden, scores = outputs
    return nn.functional.cross_entropy(scores, y)

def numbers():
    x = torch.randn(120, 4)
    return x, 1000 + x[:, 0]

def data():
    x = torch.randn(120, 4)
    return x, x[:, :3].argmax(1)
"""


def course(folder: Path, returned: str, more: dict[str, Any]) -> dict[str, Any]:
    file = folder / f"net{len([*folder.glob('*.py')])}.py"
    file.write_text(SOURCE.replace("RETURNED", returned))
    settings = {
        "topology.n": 3,
        "course.name": "fedavg",
        "course.rounds": 2,
        "model.name": f"{file}:Net",
        "data.source": f"{file}:data",
    }
    settings["metrics.own"] = ["f1"]
    return settings | {name: f"{file}:loss" if value == "own" else value for name, value in more.items()}


def simulated(folder: Path, returned: str, more: dict[str, Any]) -> Any:
    return p2pfl.simulate(settings=course(folder, returned, more))


@pytest.mark.parametrize(
    ("returned", "more"),
    [
        ("h, h, s", {"model.scores": 2}),
        ("[h, s]", {"model.scores": -1}),
        ("s, h.sum(), None", {}),
        ("[h, s], x", {"model.scores": "0.1"}),
        ("{'heads': {'main': s}, 'loss': h.sum()}", {}),
        ("{'logits': s, 'hidden': h}", {}),
        ("{'out': s, 'hidden': h}", {"model.scores": "out"}),
        ("SimpleNamespace(logits=s, hidden=h)", {}),
        ("Pair(s, h) if self.training else s", {}),
        ("h, s", {"model.scores": 1, "model.loss": "own"}),
    ],
)
def test_a_model_with_several_outputs_learns_as_one_with_only_its_scores(
    tmp_path: Path, returned: str, more: dict[str, Any]
) -> None:
    found, plain = simulated(tmp_path, returned, more), simulated(tmp_path, "s", {})
    torch.testing.assert_close(found.params, plain.params)
    assert {"accuracy", "f1"} <= found.rounds[-1].metrics.keys()
    assert found.rounds[-1].metrics == pytest.approx(plain.rounds[-1].metrics)


@pytest.mark.parametrize(
    ("returned", "more", "words"),
    [
        ("x, s, x", {}, "model.scores is not set.* model.scores = 1"),
        ("[s, s], x", {}, "model.scores is not set.* model.scores = '0.1'"),
        ("h, s", {"model.scores": 2}, "model.scores is 2"),
        ("h, s", {"model.scores": "out", "model.loss": "own"}, "model.scores is 'out'"),
        ("s", {"model.scores": 0}, "single tensor"),
        ("None", {}, "no tensor of scores"),
    ],
)
def test_scores_are_never_guessed(tmp_path: Path, returned: str, more: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        simulated(tmp_path, returned, more)


def test_an_own_loss_gets_all_outputs_and_accuracy_is_measured_or_its_lack_is_told(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "p2pfl"):
        assert "accuracy" in simulated(tmp_path, "Pair(s, s)", {"model.loss": "own"}).rounds[-1].metrics
        assert "accuracy is not measured" not in caplog.text
        assert "accuracy" not in simulated(tmp_path, "[s, s], h", {"model.loss": "own"}).rounds[-1].metrics
        assert "accuracy" not in simulated(tmp_path, "h, s", {"model.loss": "own"}).rounds[-1].metrics
    assert "accuracy is not measured" in caplog.text


@pytest.mark.parametrize("more", [{}, {"model.loss": "own"}])
def test_predictions_and_exports_use_the_scores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: dict[str, Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    lines = (f"{name} = {value!r}" for name, value in course(tmp_path, "h, s", more).items())
    Path("course.toml").write_text("\n".join(lines))
    assert main(["simulate", "course.toml", "--run", "run", "--model.scores", "1"]) == 0
    trained, x = open_run(Path("runs/run"), [str(tmp_path / "net0.py")], None), torch.eye(4)
    scores = trained.module()(x)[1].detach()
    torch.testing.assert_close(outputs_of(trained, x), scores)
    torch.testing.assert_close(WholeModel(trained)(x), scores.softmax(1))


def test_a_standardised_label_is_predicted_in_its_units(tmp_path: Path) -> None:
    more = {"model.scores": 1, "data.task": "regression", "data.standardise": True, "metrics.own": []}
    found = simulated(tmp_path, "h, s[:, :1]", more | {"data.source": f"{tmp_path / 'net0.py'}:numbers"})
    assert found.module()(torch.zeros(1, 4)).item() == pytest.approx(1000, abs=5)


def test_dp_sgd_takes_the_scores_and_a_tier_that_cannot_is_refused(tmp_path: Path) -> None:
    private = {"privacy.mode": "ldp", "privacy.unit": "example", "privacy.epsilon": 8.0, "model.scores": 1}
    assert simulated(tmp_path, "h, s", private).skipped == 0
    with pytest.raises(ConfigError, match=r"train\.tier is functional"):
        simulated(tmp_path, "h, s", {"model.scores": 1, "train.tier": "functional"})
