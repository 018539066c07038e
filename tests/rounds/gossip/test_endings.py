"""The end of a run: peers stop early and keep their best models, and rounds without others are reported."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.runs.verdict_lines import verdict_lines
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.report import report_entries
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import CourseEnded

pytestmark = pytest.mark.slow


def setup_of(course: dict[str, Any], **tables: dict[str, Any]) -> Setup:
    usual = {"topology": {"n": 4, "family": "full"}, "data": {"subsample": 0.2}, "model": {"name": "logistic"}}
    return prepare(from_mapping({**usual, "course": {"name": "dpsgd", "rounds": 30} | course, **tables}))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "topology"),
    [
        ({}, {"n": 6, "family": "ring"}),
        ({"finish": "agree"}, {"n": 6, "family": "ring"}),
        ({"finish": "agree"}, {"n": 6, "open": True}),
        ({}, {"n": 6, "open": True}),
        ({"privacy": "secagg-hood"}, {"n": 9, "family": "torus"}),
        ({"name": "gradtrack"}, {"n": 6, "family": "ring"}),
        ({}, {"n": 8, "family": "one-peer-exponential"}),
    ],
)
def test_peers_stop_at_the_target(course: dict[str, Any], topology: dict[str, Any]) -> None:
    events: list[object] = []
    setup = setup_of({"target": 0.6, "best_by": "accuracy"} | course, topology=topology, train={"lr": 0.3})
    outcome = simulate(setup, told=lambda seconds, seat, event: events.append(event))
    ends = [event for event in events if isinstance(event, CourseEnded)]
    assert len(ends) == topology["n"] and any("target" in event.reason for event in ends)
    assert 1 < len(outcome.rounds) == max(event.rounds for event in ends) < 30
    assert not outcome.warning
    assert bool(outcome.own) != ("finish" in course)


def test_a_node_ends_with_its_best_model_also_over_checkpoints() -> None:
    """The highest loss counts as best here, so the first round wins."""
    course = {"keep": "best", "patience": 4, "best_by": "loss", "best_is": "highest"}
    first = simulate(setup_of({"rounds": 1}))
    for every in (0, 2, 5):
        outcome = simulate(setup_of(course), start=Checkpoint(RunTotals(every=every)))
        assert len(outcome.rounds) == 5 and "no improvement" in outcome.reason
        assert outcome.params.equal(first.params)


@pytest.mark.smoke
def test_nodes_that_stream_cannot_stop_early() -> None:
    with pytest.raises(ConfigError, match=r"course\.patience"):
        setup_of({"name": "gossip-diloco", "fragments": 2, "patience": 2})


@pytest.mark.parametrize("name", ["dpsgd", "pushsum", "swift"])
def test_a_node_that_trained_alone_is_in_the_report(name: str, tmp_path: Path) -> None:
    (trace := tmp_path / "trace.csv").write_text("seat,seconds,online\n3,0,1\n3,0.2,0\n")
    setup = setup_of(
        {"name": name, "rounds": 12, "rejoin_seconds": 1},
        availability={"trace": str(trace)},
        devices={"examples_per_second": 20},
    )
    outcome = simulate(setup)
    report = report_entries(setup, outcome, 1.0)
    assert "seat 3" in outcome.warning and report["ended"] == report["warning"] == outcome.warning
    assert outcome.warning in verdict_lines(report)[-1]


def test_a_server_remembers_its_rounds_without_updates_and_can_be_prolonged() -> None:
    star = {"n": 4, "family": "star"}
    end = simulate(setup_of({"name": "fedavg", "rounds": 3}, topology=star)).end
    (state,) = end.roles[0]
    assert "idle" not in state
    start = replace(end, roles={**end.roles, 0: [{**state, "idle": 2}]})
    outcome = simulate(setup_of({"name": "fedavg", "rounds": 4}, topology=star), start=start)
    assert "2 of 4" in outcome.reason and outcome.warning == outcome.reason
