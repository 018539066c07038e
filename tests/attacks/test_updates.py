"""Harmful updates: known values, and the limits that an attack keeps to."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from p2pfl.attacks.updates import alie, fang_krum, fang_trim, gaussian, ipm, mimic, min_max, min_sum

ROWS = [[0, 0, 0], [1, 0, 2], [0, 1, 1], [2, 1, 0], [1, 2, 1], [1, 1, 1], [2, 2, 2], [0, 2, 0]]
HONEST = torch.tensor(ROWS, dtype=torch.float64)
MEAN = HONEST.mean(0)


def close(found: Tensor, *expected: float) -> None:
    torch.testing.assert_close(found, torch.tensor(expected, dtype=torch.float64), atol=2e-5, rtol=0)


def test_known_values() -> None:
    """Values of independent implementations. For min-max and min-sum, these search, and stop a little earlier."""
    close(alie(HONEST, 1.5), 2.126784441, 2.376784441, 2.126784441)
    close(ipm(HONEST, 0.1), -0.0875, -0.1125, -0.0875)
    close(min_max(HONEST), -0.079845, 0.170155, -0.079845)
    close(min_sum(HONEST), 0.750002, 1.000002, 0.750002)


@pytest.mark.parametrize(
    ("away", "by_max", "by_sum"),
    [
        (-MEAN / MEAN.norm(), 1.672382, 0.216503),
        (-HONEST.std(0), 1.14418, 0.149784),
        (-MEAN.sign(), 0.954857, 0.124989),
    ],
    ids=["unit", "std", "sign"],
)
def test_known_distances(away: Tensor, by_max: float, by_sum: float) -> None:
    close(min_max(HONEST, away), *(MEAN + by_max * away).tolist())
    close(min_sum(HONEST, away), *(MEAN + by_sum * away).tolist())


@st.composite
def updates(draw: st.DrawFn) -> Tensor:
    shape = draw(st.integers(2, 9)), draw(st.integers(1, 6))
    generator = torch.Generator().manual_seed(draw(st.integers(0, 2**32)))
    scale = draw(st.sampled_from([1e-6, 1.0, 1e6]))
    return scale * (torch.randn(shape, dtype=torch.float64, generator=generator) + draw(st.sampled_from([0.0, 3.0])))


@pytest.mark.slow
@given(updates())
def test_what_hides_is_just_within_the_others(honest: Tensor) -> None:
    between = torch.cdist(honest, honest, compute_mode="donot_use_mm_for_euclid_dist")
    torch.testing.assert_close((honest - min_max(honest)).norm(dim=1).max(), between.max())
    torch.testing.assert_close((honest - min_sum(honest)).square().sum(), between.square().sum(1).min())


@pytest.mark.parametrize("attack", [min_max, min_sum, lambda honest: alie(honest, 1.5)])
def test_where_all_agree_nothing_else_is_hidden(attack) -> None:
    for value in (0.1, 2.0, 1 / 3):
        close(attack(torch.full((7, 3), value, dtype=torch.float64)), value, value, value)


def best_by_krum(vectors: Tensor, attackers: int) -> int:
    """Krum by its definition: the smallest sum of squared distances to the n - f - 2 nearest others."""
    squared = (vectors[:, None] - vectors).square().sum(2)
    return int(squared.sort(1).values[:, 1 : len(vectors) - attackers - 1].sum(1).argmin())


@pytest.mark.smoke
@pytest.mark.parametrize("attackers", [1, 2, 4])
def test_krum_takes_it_for_the_best_and_would_not_if_it_were_twice_as_far(attackers: int) -> None:
    for seed in range(20):
        honest = torch.randn(11, 40, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
        found = fang_krum(honest, attackers)
        assert (found * honest.mean(0) < 0).all()
        near, far = (torch.cat([times * found.expand(attackers, -1), honest]) for times in (1, 2))
        assert best_by_krum(near, attackers) < attackers <= best_by_krum(far, attackers)


@pytest.mark.slow
@given(updates(), st.floats(1, 4))
def test_it_is_beyond_all_others_where_the_mean_does_not_go(honest: Tensor, beyond: float) -> None:
    found, mean = fang_trim(honest, beyond), honest.mean(0)
    assert torch.where(mean > 0, found <= honest.amin(0), found >= honest.amax(0)).all()
    close(fang_trim(HONEST - 1, 2), 2, -2, 2)


def test_noise_is_as_long_as_it_should_be_and_the_same_again() -> None:
    first, second, other = (gaussian(HONEST, 10, torch.Generator().manual_seed(seed)) for seed in (1, 1, 2))
    torch.testing.assert_close(first.norm(), 10 * MEAN.norm())
    assert torch.equal(first, second) and not torch.equal(first, other)


def test_a_mimic_follows_one_client() -> None:
    assert torch.equal(mimic(HONEST[3:]), HONEST[3])
