"""Simulations of courses with an elected leader, in which seats go offline for good, or are replaced."""

import json
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.cli.simulate import simulate_command
from p2pfl.consensus.events import LeaderElected
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.learn.params import model_hash
from p2pfl.node.events import Event, RoundStarted
from p2pfl.sim.report import Departed
from p2pfl.sim.world import Seat
from tests.sweeps import full

pytestmark = pytest.mark.slow
ROUNDS = 6


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def setup_of(course: dict[str, Any], **tables: Any) -> Setup:
    usual = {"name": "fedavg", "rounds": ROUNDS, "coordinator": "elect", "server_trains": True}
    small = {"topology": {"n": 5}, "data": {"subsample": 0.2}, "model": {"name": "logistic"}}
    return prepare(from_mapping({"course": usual | course, **small, **tables}))


def watched(setup: Setup, **more: Any) -> tuple[Outcome, list[tuple[float, int, Event]]]:
    events: list[tuple[float, int, Event]] = []
    return simulate(setup, told=lambda *told: events.append(told), **more), events


def offline(folder: Path, since: dict[int, float]) -> dict[str, str]:
    """The table [availability] for seats that go offline at these times, and never return."""
    (folder / "trace.csv").write_text("".join(f"{seat},{seconds},0\n" for seat, seconds in since.items()))
    return {"trace": str(folder / "trace.csv")}


def test_the_command_ends_with_the_model_and_all_rounds_when_the_first_server_never_returns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    course = tmp_path / "course.toml"
    course.write_text('course = { name = "fedavg", rounds = 6, coordinator = "elect" }\ntopology.n = 5\n')
    trace = ["--availability.trace", offline(tmp_path, {0: 0.6})["trace"]]
    assert simulate_command([str(course), *trace, "--runs", str(tmp_path), "--run", "r", "--keep-every", "1"]) == 0
    out, report = capsys.readouterr().out, json.loads((tmp_path / "r" / "report.json").read_text())
    assert out.count("in term 2") == 1 and out.count("all 6 rounds are done") == 1
    rows = [json.loads(line) for line in (tmp_path / "r" / "metrics.jsonl").read_text().splitlines()]
    assert [row["round"] for row in rows] == [1, 2, 3, 4, 5, 6]
    assert report["rounds"] == 6 and report["metrics"] == rows[-1]["metrics"]
    kept = {path.read_bytes() for path in (tmp_path / "r" / "models").glob("*.safetensors")}
    assert len(kept) == 6 and (tmp_path / "r" / "model.safetensors").read_bytes() in kept


@pytest.mark.parametrize(
    ("course", "tables"),
    [
        ({"privacy": "secagg"}, {}),
        ({"name": "fedopt", "keep": "best"}, {}),
        ({}, {}),
        ({"server_trains": False}, {}),
        ({"privacy": "threshold"}, {}),
        ({"evaluate": "both"}, {"metrics": {"pooled": True}}),
    ],
    ids=str,
)
def test_a_minority_may_go_for_good(course: dict[str, Any], tables: dict[str, Any], tmp_path: Path) -> None:
    second = simulate(setup_of(course, **tables)).rounds[1].virtual_seconds
    setup = setup_of(course, **tables, availability=offline(tmp_path, {0: second + 0.01, 1: second + 0.01}))
    models: dict[int, str] = {}
    outcome, events = watched(setup, learned=lambda round, params: models.update({round: model_hash(params)}))
    assert [done.round for done in outcome.rounds] == [*range(1, ROUNDS + 1)]
    assert [done.participants for done in outcome.rounds[3:]] == [3] * 3
    assert all("accuracy" in done.metrics for done in outcome.rounds)
    assert {seat for _, seat, event in events if isinstance(event, RoundStarted) and event.round > 3} == {2}
    assert len(set(models.values())) == ROUNDS and not outcome.own
    best = max(outcome.rounds, key=lambda done: done.metrics["accuracy"])
    assert model_hash(outcome.params) == models[best.round if "keep" in course else ROUNDS]


@pytest.mark.parametrize("moments", [range(0, 60, 11), full(range(60))])
def test_every_round_is_reported_whenever_the_server_goes(moments: range, tmp_path: Path) -> None:
    """Also if a majority has accepted a round of which the server never hears that."""
    course = {"rounds": 2, "server_trains": False}
    plain = simulate(setup_of(course))
    for moment in moments:
        since = (plain.rounds[-1].virtual_seconds + 0.05) * moment / 60
        outcome = simulate(setup_of(course, availability=offline(tmp_path, {0: since})))
        assert [(done.round, done.participants) for done in outcome.rounds] == [(1, 4), (2, 4)], since
        assert outcome.rounds[-1].metrics["accuracy"] == plain.rounds[-1].metrics["accuracy"], since
        assert outcome.params.equal(plain.params) and outcome.reason == plain.reason, since


def test_a_successor_stops_early_and_says_why(tmp_path: Path) -> None:
    course = {"rounds": 30, "target_accuracy": 0.25}
    second = simulate(setup_of(course)).rounds[1].virtual_seconds
    outcome = simulate(setup_of(course, availability=offline(tmp_path, {0: second + 0.01})))
    assert 3 < len(outcome.rounds) < 30 and "target" in outcome.reason
    assert [done.metrics["accuracy"] >= 0.25 for done in outcome.rounds[-2:]] == [False, True]


def test_the_survivors_have_personal_models_beside_the_common_one(tmp_path: Path) -> None:
    course, models = {"name": "ditto"}, {}
    second = simulate(setup_of(course)).rounds[1].virtual_seconds
    setup = setup_of(course, availability=offline(tmp_path, {0: second + 0.01}))
    outcome = simulate(setup, learned=models.__setitem__)
    assert sorted(outcome.own) == [1, 2, 3, 4]
    assert outcome.params.equal(models[ROUNDS])
    assert len({model_hash(each) for each in (outcome.params, *outcome.own.values())}) == 5


@pytest.mark.smoke
def test_a_slow_peer_gets_the_time_to_make_its_own_model(tmp_path: Path) -> None:
    course = {"rounds": 1, "finetune_epochs": 5, "server_trains": False}
    devices = {"examples_per_second": 5.0, "spread": 1.0}
    setup = setup_of(course, devices=devices, availability=offline(tmp_path, {0: 1e6}))
    assert sorted(simulate(setup).own) == [1, 2, 3, 4]


@pytest.mark.parametrize(("trains", "speed"), [(True, 100.0), (False, 5000.0)])
def test_seat_0_is_a_peer_like_any_other_if_all_train(trains: bool, speed: float) -> None:
    seats: list[Seat] = []
    setup = setup_of({"rounds": 1, "server_trains": trains}, devices={"examples_per_second": 100.0})
    simulate(setup, made=seats.append)
    assert seats[0].device.examples_per_second == speed
    assert setup.servers == ([] if trains else [0])


@pytest.mark.parametrize("privacy", ["secagg", full("plain")])
def test_an_open_course_outlives_all_its_first_nodes(privacy: str) -> None:
    opened = {"topology": {"n": 5, "open": True, "least": 5}, "availability": {"replaced": 1.0}}
    outcome, events = watched(setup_of({"rounds": 14, "privacy": privacy}, **opened))
    assert [seat for _, seat, event in events if isinstance(event, Departed)] == [0, 1, 2, 3, 4]
    assert [event for _, _, event in events if isinstance(event, LeaderElected)][-1].seat >= 5
    assert [done.round for done in outcome.rounds] == [*range(1, 15)]
    assert outcome.rounds[-1].participants == 5 and not outcome.own


@pytest.mark.parametrize("n", [5, 4])
def test_only_a_majority_goes_on_in_a_split(n: int) -> None:
    """Of four nodes, neither side has one, so the split ends by time."""
    opened = {"topology": {"n": n, "open": True, "least": n}, "availability": {"split": 0.3}}
    outcome = simulate(setup_of({"rounds": 10}, **opened, devices={"examples_per_second": 4.0}))
    assert [done.round for done in outcome.rounds] == [*range(1, 11)]
    seconds = [later.virtual_seconds - done.virtual_seconds for done, later in pairwise(outcome.rounds)]
    assert max(seconds) > 100 if n == 4 else [done.participants for done in outcome.rounds[4:6]] == [3, 3]
    assert outcome.rounds[-1].participants == n and not outcome.own
