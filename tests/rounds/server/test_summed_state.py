"""Whoever dies, returns, joins or is late, a state that sums over clients leads to the optimum of those that train."""

import pytest
import torch

from p2pfl.consensus.replica import StateDiffers
from p2pfl.rounds.server.summed_state import ClientsForgotten, Contributors
from p2pfl.sums.sliced import slicing
from tests.rounds.planes import ELECTED, Planes
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
COURSE = {"course.rounds": 45, "course.server_trains": True, "course.weights": "examples", "course.rejoin_seconds": 0}
EF21 = {"compress.up.select": "top-k", "compress.up.fraction": 0.5, "compress.up.memory": "ef21"}
SCAFFOLD = {"course.name": "scaffold"}
ALGORITHMS = {
    "scaffold": SCAFFOLD,
    "feddyn": {"course.name": "feddyn", "course.alpha": 1.0, "train.steps": 8},
    "ef21": {"course.name": "fedavg", **EF21, "train.steps": 1, "train.lr": 0.1},
    "scaffold with feedback": {**SCAFFOLD, "compress.up.select": "random-k", "compress.up.fraction": 0.75},
}
MASKED = {"course.privacy": "secagg"}
PLACES = {"fixed": {}, "elected": ELECTED, "fixed, masked": MASKED, "elected, masked": ELECTED | MASKED}
CASES = [(name, place) for name in ALGORITHMS for place in PLACES if name != "ef21" or "masked" not in place]
USUAL = [("scaffold", "elected, masked"), ("feddyn", "fixed, masked"), ("ef21", "elected")]


def assert_ends_at(planes, outcome, seats, **weights):
    torch.testing.assert_close(outcome.params, planes.optimum(seats, **weights), atol=1e-2, rtol=0)
    assert not planes.told(StateDiffers)


@pytest.mark.parametrize("case", sweep(CASES, [*USUAL, ("scaffold with feedback", "fixed, masked")]), ids=", ".join)
def test_the_dead_are_forgotten(tmp_path, case):
    planes = Planes(tmp_path)
    outcome = planes.run(COURSE | ALGORITHMS[case[0]] | PLACES[case[1]], {3: [6.5]})
    assert_ends_at(planes, outcome, [0, 1, 2, 4])
    assert [each.seats for each in planes.told(ClientsForgotten)] == [(3,)]


@pytest.mark.parametrize("case", sweep(CASES, [("scaffold", "fixed"), ("ef21", "fixed")]), ids=", ".join)
def test_a_forgotten_client_is_taken_in_again(tmp_path, case):
    planes = Planes(tmp_path)
    outcome = planes.run(COURSE | ALGORITHMS[case[0]] | PLACES[case[1]], {3: [6.5, 14.5]})
    assert planes.told(ClientsForgotten)
    assert_ends_at(planes, outcome, range(5))


@pytest.mark.parametrize("place", sweep(["elected", "elected, masked"], ["elected"]))
def test_a_dead_leader_is_forgotten_in_sums_by_slices(tmp_path, place, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    planes = Planes(tmp_path)
    assert_ends_at(planes, planes.run(COURSE | SCAFFOLD | PLACES[place], {0: [6.5]}), [1, 2, 3, 4])


@pytest.mark.parametrize("weights", ["examples", "equal"])
def test_cohorts_forget_the_dead(tmp_path, weights):
    planes = Planes(tmp_path)
    course = COURSE | SCAFFOLD | {"course.fraction": 0.4, "course.rounds": 120, "course.weights": weights}
    assert_ends_at(planes, planes.run(course, {3: [9.5]}), [0, 1, 2, 4], equal=weights == "equal")


@pytest.mark.parametrize("name", sweep(["scaffold", "feddyn", "scaffold with feedback"], ["scaffold"]))
def test_an_update_that_is_too_late_is_taken_back(tmp_path, name):
    planes = Planes(tmp_path, rows=[30] * 5)  # so that chance decides who is late
    late = {"course.quorum": 0.8, "course.rounds": 70, "network.jitter": 0.9}
    outcome = planes.run(COURSE | ALGORITHMS[name] | late, {})
    assert {each.participants for each in outcome.rounds} == {4}
    assert not planes.told(ClientsForgotten)
    assert_ends_at(planes, outcome, range(5))


@pytest.mark.parametrize("name", sweep(["scaffold", "feddyn", "ef21"], ["feddyn"]))
def test_an_open_course_takes_in_a_newcomer_and_forgets_who_leaves(tmp_path, name):
    planes = Planes(tmp_path)
    opened = {"topology.open": True, "topology.least": 4}
    outcome = planes.run(COURSE | ALGORITHMS[name] | opened, {4: [0.001, 16.5], 2: [6.5]})
    assert_ends_at(planes, outcome, [0, 1, 3, 4])


def test_the_step_of_ef21_is_the_mean_over_the_survivors(tmp_path):
    """With all entries sent in each round, its estimates are exact, and it takes the steps of plain averaging."""
    plain = COURSE | {"course.name": "fedavg", "train.lr": 0.001}
    exact = {"compress.up.values": "uniform", "compress.up.bits": 8, "compress.up.memory": "ef21"}
    deaths = {3: [0.5], 4: [0.5, 9.5]}
    steps = []
    for course in (plain, plain | exact):
        before = Planes(tmp_path).run(course | {"course.rounds": 7}, deaths).params
        steps.append(Planes(tmp_path).run(course | {"course.rounds": 8}, deaths).params - before)
    torch.testing.assert_close(*steps, rtol=0.1, atol=1e-4)


def test_a_short_absence_changes_nothing(tmp_path):
    planes = Planes(tmp_path)
    outcome = planes.run(COURSE | SCAFFOLD | {"course.rounds": 12}, {3: [4.5, 5.5]})
    assert min(each.participants for each in outcome.rounds) == 4
    assert not planes.told(ClientsForgotten)


@pytest.mark.smoke
def test_a_client_that_keeps_returning_lets_the_sum_begin_again_less_and_less_often():
    contributors, restarts = Contributors(), []
    for round in range(1000):
        is_there = round % 20 == 0
        if contributors.note(round, {1, 2} if is_there else {1}, {} if is_there else {2: 1.0}):
            restarts.append(round)
        contributors.resume(contributors.state(), (1, 2), round + 1)
    assert restarts == [3, 26, 52]


def test_a_run_of_an_older_release_keeps_its_sum():
    contributors = Contributors()
    contributors.resume({}, (1, 2), rounds=7)
    assert (contributors.counted(1), contributors.first_round) == (6, 0)
