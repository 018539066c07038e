"""Successive halving and Hyperband by their papers' formulas, and who goes on."""

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.tuning.halving import Bracket, Rung, first_rung, hyperband, ladder


def pairs(rungs: tuple[Rung, ...]) -> list[tuple[int, int]]:
    return [(rung.trials, rung.rounds) for rung in rungs]


def test_hyperband_has_the_brackets_of_its_paper() -> None:
    """Algorithm 1 with R = 81 and eta = 3, n = ceil(B / R * eta^s / (s + 1)), n_i = floor(n / eta^i)."""
    assert list(map(pairs, hyperband(1, 81, 3))) == [
        [(81, 1), (27, 3), (9, 9), (3, 27), (1, 81)],
        [(34, 3), (11, 9), (3, 27), (1, 81)],
        [(15, 9), (5, 27), (1, 81)],
        [(8, 27), (2, 81)],
        [(5, 81)],
    ]


@given(st.integers(1, 500), st.integers(2, 5))
def test_every_bracket_of_hyperband_comes_to_the_end(last: int, eta: int) -> None:
    brackets = hyperband(1, last, eta)
    assert len(brackets) == math.floor(math.log(last, eta) + 1e-9) + 1
    assert all(rungs[-1].rounds == last for rungs in brackets)


@given(st.integers(1, 500), st.integers(1, 50), st.integers(1, 500), st.integers(2, 5))
def test_a_ladder_keeps_one_in_eta_for_eta_times_the_rounds(trials: int, first: int, last: int, eta: int) -> None:
    rungs = ladder(trials, first, last, eta)
    for step, rung in enumerate(rungs):
        assert rung == Rung(trials // eta**step, min(first * eta**step, last))
    assert rungs[-1].rounds == last or rungs[-1].trials < eta
    assert all(rung.rounds % rungs[0].rounds == 0 for rung in rungs[:-1])  # where it pauses there are checkpoints


@given(st.integers(1, 500), st.integers(1, 500), st.integers(2, 5))
def test_by_default_the_best_come_just_to_the_end(trials: int, last: int, eta: int) -> None:
    rungs = ladder(trials, first_rung(trials, last, eta), last, eta)
    assert rungs[-1].rounds == last
    assert all(rung.rounds < last for rung in rungs[:-1])


@pytest.mark.parametrize("seed", range(5))
def test_the_best_go_on_in_whatever_order_their_results_come(seed: int) -> None:
    """One of a thousand workers is late, and another early."""
    bracket, rng = Bracket(ladder(9, 1, 9, 3), first=11), Random(seed)
    told = []
    while True:
        steps = []
        while (step := bracket.ask()) is not None:
            steps.append(step)
        if not steps:
            break
        rng.shuffle(steps)
        told.append({(step.trial, step.rounds) for step in steps})
        for step in steps:
            assert bracket.ask() is None, "the others of the rung are waited for"
            bracket.tell(step.trial, float(step.trial % 10))
    assert told == [{(n, 1) for n in range(11, 20)}, {(17, 3), (18, 3), (19, 3)}, {(19, 9)}]


def test_who_has_failed_is_out_and_equals_go_by_number() -> None:
    bracket = Bracket(ladder(6, 1, 4, 2))
    for trial, merit in enumerate((None, 1.0, 1.0, None, 1.0, 1.0), 1):
        assert bracket.ask() is not None
        bracket.tell(trial, merit)
    assert [step.trial for step in iter(bracket.ask, None)] == [2, 3, 5]
    for trial in (2, 3, 5):
        bracket.tell(trial, None)
    assert bracket.ask() is None
