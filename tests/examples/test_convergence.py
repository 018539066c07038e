"""What papers promise of their algorithms, on the course files of examples/compare/; their README has the whole."""

import math
from functools import cache

import pytest

from tests.benchmarks import compare
from tests.benchmarks.compare import STUDIES, cost, ended
from tests.sweeps import full

pytestmark = pytest.mark.slow
played = cache(compare.played)  # several cases have the same baseline


@pytest.mark.parametrize(
    ("study", "course", "seed", "rounds", "target"),
    [
        ("drift", "scaffold", 1, 25, 0.9),
        ("drift", "feddyn", 1, 25, 0.9),
        ("drift", "fedopt", 1, 25, 0.9),
        ("ring", "d2", 2, 65, 0.9),
        ("ring", "gradtrack", 2, 65, 0.9),
        ("ring", "qgm", 2, 40, 0.9),
        ("tree", "relaysgd", 1, 65, 0.85),
    ],
)
def test_it_is_there_in_rounds_in_which_its_baseline_is_not(
    study: str, course: str, seed: int, rounds: int, target: float
) -> None:
    baseline = STUDIES[study].courses[0]
    assert cost(played(study, course, seed, rounds), target, "rounds") <= rounds
    assert cost(played(study, baseline, seed, rounds), target, "rounds") == math.inf


def test_who_takes_more_steps_does_not_count_for_more() -> None:
    plain, normalized = (ended(played("unequal", course, 5, 30), "accuracy") for course in ("fedavg", "fednova"))
    assert normalized > plain + 0.05


@pytest.mark.parametrize("course", ["fedbuff", "timeup"])
def test_who_does_not_wait_for_stragglers_is_there_in_half_the_time(course: str) -> None:
    asked = STUDIES["stragglers"].unit
    waiting = cost(played("stragglers", "fedavg", 1, 30), 0.9, asked)
    assert cost(played("stragglers", course, 1, 60), 0.9, asked) <= 0.5 * waiting < math.inf


def test_where_clients_are_alike_one_update_at_a_time_is_there_in_half_the_time() -> None:
    waiting = cost(played("alike", "fedavg", 1, 10), 0.9, "virtual seconds")
    assert cost(played("alike", "fedasync", 1, 150), 0.9, "virtual seconds") <= 0.5 * waiting < math.inf


def ends(study: str, course: str, seed: int, rounds: int) -> list[float]:
    """Mean and bottom decile of the clients' accuracy."""
    done = played(study, course, seed, rounds)
    return [ended(done, metric) for metric in STUDIES[study].ends]


@pytest.mark.parametrize(
    ("study", "course", "seed", "rounds"),
    [
        ("personal", "ditto", 1, 40),
        ("personal", "pfedme", 1, 40),
        full("personal", "apfl", 1, 40),
        full("heads", "fedrep", 1, 40),
        ("scaled", "fedbn", 1, 10),
        ("turned", "ifca", 1, 20),
    ],
)
def test_clients_are_served_better_than_by_one_model_for_all_and_than_alone(
    study: str, course: str, seed: int, rounds: int
) -> None:
    found = ends(study, course, seed, rounds)
    for baseline in STUDIES[study].courses[:2]:
        assert all(own > other for own, other in zip(found, ends(study, baseline, seed, rounds), strict=True))
