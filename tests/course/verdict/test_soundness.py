"""A run that has diverged fails and keeps its last sound model. A healthy run is left alone."""

import asyncio
import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import Config, course_text, from_mapping
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.runs.divergence import LossHistory
from p2pfl.course.simulation.checkpoint import RunTotals
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.course.simulation.training import SimulatedTraining
from p2pfl.course.verdict.soundness import Soundness
from p2pfl.errors import CourseError
from p2pfl.node.events import PeerMisbehaved
from tests.end_to_end.process import places
from tests.node.kit import until

pytestmark = pytest.mark.slow
PEERS = {"coordinator": "elect", "server_trains": True}
COURSES: dict[str, dict[str, Any]] = {
    "server": {},
    "masked server": {"privacy": "secagg"},
    "peers": PEERS,
    "masked peers": PEERS | {"privacy": "secagg"},
    "gossip": {"name": "dpsgd"},
    "personal": {"name": "fedper"},
}
HUGE, OVERFLOW = 1e5, 1e30  # factors of the learning rate, at which losses explode or weights become NaN


def course(kind: str = "server", factor: float = 1.0, **tables: dict[str, Any]) -> Config[Any]:
    """Five rounds. From the fourth on, the learning rate is multiplied by `factor`."""
    usual: dict[str, Any] = {
        "course": {"name": "fedavg", "rounds": 5} | COURSES[kind],
        "topology": {"n": 4},
        "data": {"subsample": 0.2},
        "model": {"name": "mlp"},
        "train": {"steps": 3, "lr": 0.1, "schedule": "step", "schedule_rounds": 3, "schedule_factor": factor},
    }
    return from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


def played(config: Config[Any], **options: Any) -> tuple[Outcome, dict[int, Tensor]]:
    """The outcome, and the model after each round."""
    models: dict[int, Tensor] = {}
    outcome = simulate(prepare(config), learned=lambda round, params: models.update({round: params.clone()}), **options)
    return outcome, models


@pytest.mark.parametrize("kind", ["server", "masked peers"])
def test_an_exploded_model_is_replaced_by_the_last_one_that_trained_well(kind: str) -> None:
    outcome, models = played(course(kind, HUGE))
    assert "train.lr" in outcome.divergence and "after round 2" in outcome.divergence
    assert outcome.params.equal(models[2])


@pytest.mark.parametrize("kind", ["server", "masked server", "peers", "masked peers"])
def test_a_run_fails_if_all_of_its_last_trainings_give_nan(kind: str) -> None:
    events: list[object] = []
    outcome, models = played(course(kind, OVERFLOW), told=lambda seconds, seat, event: events.append(event))
    assert "from round 4 on" in outcome.divergence
    assert outcome.params.allclose(models[3], atol=1e-4)  # a masked server shifts the model after a lost sum
    if "masked" in kind:
        assert not any(isinstance(event, PeerMisbehaved) for event in events), "a client blames the server"


@pytest.mark.parametrize("factor", [HUGE, OVERFLOW])
@pytest.mark.parametrize("kind", ["gossip", "personal"])
def test_the_models_of_all_seats_are_replaced(kind: str, factor: float) -> None:
    outcome, _ = played(course(kind, factor))
    assert "after round 2" in outcome.divergence
    assert all(params.abs().max() < 1 for params in (outcome.params, *outcome.own.values()))
    assert len(outcome.own) == (3 if kind == "personal" else 0)


def test_the_optimizer_of_the_server_is_named_as_a_cause() -> None:
    outcome, _ = played(course(course={"name": "fedavgm", "server_lr": 1e4}))
    assert "course.server_lr" in outcome.divergence


@pytest.mark.smoke
def test_a_run_without_any_update_names_the_cause() -> None:
    outcome, _ = played(course(train={"lr": OVERFLOW}))
    assert "train.lr" in outcome.divergence


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"privacy": {"mode": "ldp", "unit": "example", "noise_multiplier": 1.0}},  # its trainings hide their loss
        {"privacy": {"mode": "ldp", "noise_multiplier": 30.0}},  # the loss explodes
        {"attack": {"name": "scale", "seats": [1], "strength": 1e12}},
        {"nodes": {"1": {"train": {"lr": OVERFLOW}}}},  # one sick site
    ],
    ids=["plain", "DP-SGD", "noise", "attack", "sick site"],
)
def test_these_runs_have_not_diverged(tables: dict[str, Any]) -> None:
    outcome, models = played(course(**tables))
    assert not outcome.divergence
    assert outcome.params.equal(models[5])


def test_the_best_model_is_from_before_an_explosion() -> None:
    outcome, models = played(course(factor=HUGE, course={"keep": "best"}))
    assert not outcome.divergence and outcome.params.equal(models[3])


class Root(nn.Module):
    """Has no finite output if its scale is negative."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1))
        self.linear = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.linear(x.flatten(1)) * self.scale.sqrt()


async def test_finite_weights_without_a_finite_output_are_a_failure() -> None:
    setup = prepare(course(model={"name": "tests.course.verdict.test_soundness:Root"}))
    first = setup.model.initial
    assert await Soundness(setup).examine({None: first}, LossHistory(), Inline()) is None
    found = await Soundness(setup).examine({None: -first}, LossHistory(), Inline())
    assert found is not None and "no finite output" in found.sentence
    assert found.models[None].equal(first)


def test_the_command_fails_also_when_it_is_resumed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "course.toml").write_text(course_text(course(factor=HUGE)))
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path / "runs")]) == 1
    assert "FAILED: training has diverged" in capsys.readouterr().out
    (report,) = (tmp_path / "runs").glob("*/report.json")
    assert_sound(report.parent)
    assert main(["simulate", str(report.parent), "--resume"]) == 1
    assert "FAILED: training has diverged" in capsys.readouterr().out


def assert_sound(folder: Path) -> None:
    """Check that a run has failed, and that its model has small weights."""
    assert json.loads((folder / "report.json").read_text())["divergence"]
    largest = max(float(each.abs().max()) for each in load_file(folder / "model.safetensors").values())
    assert math.isfinite(largest) and largest < 1


async def hosts(home: Path, config: Config[Any]) -> list[BaseException | None]:
    """Run a course on sockets. Returns the error of each host."""
    (home / "course.toml").write_text(course_text(config))
    hub = TrainerNode(*host_command(["--course", str(home / "course.toml"), "--listen", ":0", *places(home / "0")]))
    async with asyncio.timeout(120):
        runs = [asyncio.create_task(hub.run())]
        await until(lambda: hub.node.seat is not None)
        for seat in map(str, range(1, config.topology.n)):
            options = ["--peers", hub.node.addresses[0], "--listen", ":0", "--seat", seat, *places(home / seat)]
            runs.append(asyncio.create_task(TrainerNode(*host_command(options)).run()))
        await asyncio.wait(runs)
    return [run.exception() for run in runs]


@pytest.mark.pairings("server-1e+30", "masked peers-1e+30")
@pytest.mark.sockets
@pytest.mark.parametrize("factor", [HUGE, OVERFLOW])
@pytest.mark.parametrize("kind", ["server", "masked peers", "gossip"])
async def test_every_host_fails_and_keeps_a_sound_model(tmp_path: Path, kind: str, factor: float) -> None:
    for seat, error in enumerate(await hosts(tmp_path, course(kind, factor))):
        assert isinstance(error, CourseError) and "diverged" in str(error), f"seat {seat}"
        assert_sound(tmp_path / str(seat) / "runs" / "run")


@pytest.mark.sockets
@pytest.mark.parametrize("kind", ["server", "masked peers"])
async def test_every_host_names_an_overflow_at_the_server(tmp_path: Path, kind: str) -> None:
    config = course(kind, course={"server_optimizer": "sgd", "server_lr": 3e38}, train={"lr": 50.0, "steps": 1})
    for seat, error in enumerate(await hosts(tmp_path, config)):
        assert isinstance(error, CourseError) and "overflowed in round 1" in str(error), f"seat {seat}"
        assert_sound(tmp_path / str(seat) / "runs" / "run")


class OnCopies(nn.Module):
    """Computes with copies of its weights, so that their gradient is zero. Its running statistics do change."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.norm = nn.Linear(64, 10), nn.BatchNorm1d(10, affine=False)
        self.kept = self.linear.weight.detach().clone()

    def forward(self, x: Tensor) -> Tensor:
        return self.norm(x.flatten(1) @ (self.kept + 0 * self.linear.weight).T)


@pytest.mark.parametrize(
    ("tables", "warnings"),
    [
        ({}, 0),
        ({"train": {"lr": 1e-30}}, 1),
        ({"model": {"name": f"{__name__}:OnCopies"}, "data": {"source": "digits"}}, 1),
    ],
)
def test_an_update_of_exactly_zero_is_warned_of_once(
    tables: dict[str, Any], warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    played(course(**tables))
    assert caplog.text.count("exactly zero") == warnings


def trains_a_copy(module: object) -> None:
    pass


def test_a_training_function_that_changes_nothing_is_told_to_train_in_place(caplog: pytest.LogCaptureFixture) -> None:
    tables = {"course": {"name": "fedavg", "rounds": 1}, "topology": {"n": 3}}
    played(from_mapping(tables | {"train": {"function": f"{__name__}:trains_a_copy"}}))
    assert "in place" in caplog.text
    assert "learning rate (" not in caplog.text


def test_a_gossip_node_that_has_diverged_is_found_although_the_mean_is_sound() -> None:
    setup = prepare(course("gossip", model={"name": "tests.rounds.kit:Normalised"}))
    models = {seat: setup.model.initial.clone() for seat in range(4)}
    models[2][-1] = -0.5  # a variance
    found = SimulatedTraining(setup, None, lambda *_: None, RunTotals()).final_models(models, [])
    assert "seat 2" in found.divergence
    assert found.params.equal(setup.model.initial)
    assert not found.own


def without_steps(module: nn.Module, dataset: Any, spec: Any) -> None:
    """As a loop with `drop_last=True` whose clients are all smaller than a batch."""


def test_a_function_that_never_makes_a_step_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    played(course(train={"function": f"{__name__}:without_steps"}))
    assert caplog.text.count("has made no step") == 1
