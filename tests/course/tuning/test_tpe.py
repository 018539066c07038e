"""Proposals by Optuna's estimator."""

import importlib.util
import sys

import pytest

from p2pfl.course.tuning.space import Choices, Point, Range, Space
from p2pfl.course.tuning.tpe import Tpe
from p2pfl.errors import MissingPackage

SPACE: Space = {"lr": Range(0.001, 1.0), "epochs": Range(1, 20), "hidden": Choices(([], [32]))}
needs_optuna = pytest.mark.skipif(importlib.util.find_spec("optuna") is None, reason="needs Optuna: pip install optuna")


def merit(point: Point) -> float:
    return -abs(point["lr"] - 0.1) - abs(point["epochs"] - 5) / 10 + (point["hidden"] == [32])


@pytest.mark.slow
@needs_optuna
def test_it_closes_in_on_what_is_good() -> None:
    tpe = Tpe(SPACE, seed=1)
    told: list[tuple[Point, float | None]] = []
    for trial in range(40):
        point = tpe.propose(trial, told)
        told.append((point, merit(point)))
    early, late = told[:10], told[-10:]
    assert sum(merit(point) for point, _ in late) > sum(merit(point) for point, _ in early) + 1
    assert all(isinstance(point["epochs"], int) and 0.001 <= point["lr"] <= 1 for point, _ in told)


@needs_optuna
def test_a_proposal_follows_from_what_was_told_so_that_a_search_can_go_on() -> None:
    told = [({"lr": 0.01 * n, "epochs": n}, None if n == 3 else 1.0 / n) for n in range(1, 15)]
    assert Tpe(SPACE, 1).propose(15, told) == Tpe(SPACE, 1).propose(15, told)
    assert Tpe(SPACE, 1).propose(15, told) != Tpe(SPACE, 1).propose(16, told)


def test_without_optuna_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    with pytest.raises(MissingPackage, match=r"--scheduler tpe needs a package .* pip install 'optuna>="):
        Tpe(SPACE, 1)
