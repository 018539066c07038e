"""Robust rules against the results of other programs, and their guarantees."""

import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.aggregators.combinations import (
    bulyan_choice,
    centered_clipping,
    distances,
    geometric_median,
    krum,
    krum_scores,
    multi_krum,
    norm_bound,
)
from p2pfl.aggregators.rules import RULES, function_of
from tests.aggregators.golden import PRODUCTS, UPDATES

COMBINATIONS = {
    name: function_of(name) for name, row in RULES.items() if row.module == "combinations" and name != "bulyan"
}


def close(weights, wanted):
    torch.testing.assert_close(weights @ UPDATES, torch.tensor(wanted, dtype=torch.float64), rtol=0, atol=1e-9)


def test_krum_scores_are_of_squared_distances_to_the_nearest_others():
    assert krum_scores(distances(PRODUCTS), 1).tolist() == [25, 26, 15, 25, 15, 12, 29, 24, 1687]


def test_golden_values():
    close(krum(PRODUCTS, 1), [1, 1, 1])
    close(multi_krum(PRODUCTS, 1), [0.875, 1.125, 0.875])  # the mean of the honest updates
    close(geometric_median(PRODUCTS, 1, smoothing=0.1, steps=3), [0.837181595, 0.947237323, 0.933356307])
    close(geometric_median(PRODUCTS, 1), [0.999999665, 1.000000216, 0.999999958])
    close(centered_clipping(PRODUCTS, 1, 1.0, steps=1), [0.386882209, 0.394240803, 0.41575923])
    close(centered_clipping(PRODUCTS, 1, 1.0, steps=3), [0.786671113, 0.856080433, 0.848774882])


def test_norm_bound_cuts_to_the_radius_or_the_median_norm():
    products = torch.diag(torch.tensor([1.0, 4.0, 900.0], dtype=torch.float64))  # norms 1, 2, 30
    assert norm_bound(products, 0, 3.0).tolist() == pytest.approx([1 / 3, 1 / 3, 1 / 30])
    assert norm_bound(products, 0).tolist() == pytest.approx([1 / 3, 1 / 3, 2 / 90])


def test_bulyan_chooses_again_among_those_that_are_left():
    """The paper's definition: Krum's winner is taken out, until there are n - 2f winners."""
    left, wanted = list(range(9)), []
    while len(wanted) < 7:
        scores = []
        for one in left:
            others = sorted(float((UPDATES[one] - UPDATES[other]).square().sum()) for other in left if other != one)
            scores.append(sum(others[: max(1, len(left) - 3)]))
        wanted.append(left.pop(scores.index(min(scores))))
    assert bulyan_choice(PRODUCTS, 1).tolist() == wanted
    assert 8 not in wanted


numbers = st.floats(-100, 100, width=16)
cohorts = st.lists(st.lists(numbers, min_size=3, max_size=3), min_size=7, max_size=10)


@pytest.mark.slow
@pytest.mark.parametrize("name", COMBINATIONS)
@given(rows=cohorts, far=st.sampled_from([1e4, 1e12, 1e30]))
def test_two_malicious_ones_do_not_get_far(name, rows, far):
    """Two cooperating attackers cannot move the result far from the honest updates."""
    honest = torch.tensor(rows, dtype=torch.float64)
    both = torch.cat([honest, torch.full((2, 3), far, dtype=torch.float64)])
    weights = COMBINATIONS[name](both @ both.T, 2, 0.0)
    assert float((weights @ both).norm()) <= 4 * max(1e-6, float(honest.norm(dim=1).max()))


def test_nobody_hides_behind_one_who_stands_out_more():
    honest = torch.randn(9, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(2))
    both = torch.cat([honest, torch.full((1, 5), 1e20).double(), torch.full((1, 5), -1e9).double()])
    for name, rule in COMBINATIONS.items():
        assert float((rule(both @ both.T, 2, 0.0) @ both).norm()) < 5, name


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMBINATIONS))
def test_who_sends_what_does_not_matter(name):
    rows = torch.randn(8, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    wanted = COMBINATIONS[name](rows @ rows.T, 2, 0.0) @ rows
    for order in itertools.islice(itertools.permutations(range(8)), 0, 40000, 1999):
        mixed = rows[list(order)]
        torch.testing.assert_close(COMBINATIONS[name](mixed @ mixed.T, 2, 0.0) @ mixed, wanted)
