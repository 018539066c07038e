"""The figures of a report."""

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.config import course_hash, from_mapping
from p2pfl.course.simulation.report import report_entries
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.params import model_hash

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_a_run_is_told_by_its_course_its_model_and_its_costs() -> None:
    tables = {"course": {"name": "fedavg", "rounds": 2}, "topology": {"n": 3}, "data": {"subsample": 0.1}}
    setup = prepare(from_mapping(tables))
    outcome = simulate(setup)
    figures = report_entries(setup, outcome, 1.5)
    assert (figures["course"], figures["model_hash"]) == (course_hash(setup.config), model_hash(outcome.params))
    assert (figures["rounds"], figures["ended"], figures["seconds"]) == (2, "all 2 rounds are done", 1.5)
    assert figures["metrics"] == outcome.rounds[-1].metrics
    assert figures["down_bytes"] + figures["up_bytes"] == outcome.bytes  # type: ignore[operator]  # they are numbers
