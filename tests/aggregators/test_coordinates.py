import doctest

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import p2pfl.aggregators.coordinates
from p2pfl.aggregators.coordinates import mean_around_median, median, trimmed_mean
from p2pfl.aggregators.rules import RULES, function_of
from tests.aggregators.golden import UPDATES

numbers = st.floats(-1e6, 1e6, width=32)
COORDINATES = {name: function_of(name) for name, row in RULES.items() if row.module == "coordinates"}
cohorts = st.lists(st.lists(numbers, min_size=2, max_size=2), min_size=5, max_size=9)


def test_golden_values():
    assert median(UPDATES).tolist() == trimmed_mean(UPDATES, 1).tolist() == [1, 1, 1]
    assert mean_around_median(UPDATES, 1).tolist() == [0.875, 1.125, 0.875]


@pytest.mark.slow
@given(cohorts)
def test_median_is_that_of_numpy(rows):
    found = median(torch.tensor(rows, dtype=torch.float64))
    np.testing.assert_allclose(found.numpy(), np.median(np.array(rows), axis=0), rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", COORDINATES)
@given(rows=cohorts, far=st.lists(st.floats(-1e30, 1e30), min_size=2, max_size=2))
def test_stays_among_the_honest(name, rows, far):
    """With the largest number of attackers that a rule withstands, every coordinate stays among the honest ones."""
    honest = torch.tensor(rows, dtype=torch.float64)
    both = torch.cat([honest, torch.tensor([[each, -each] for each in far], dtype=torch.float64)])
    found, room = COORDINATES[name](both, 2), 1e-9 * (1 + honest.abs().max())
    inside = (honest.min(0).values - room <= found) & (found <= honest.max(0).values + room)
    if name == "mean-around-median":  # a malicious value that is kept is no further from the median than an honest one
        inside = (found - median(both)).abs() <= (honest - median(both)).abs().max(0).values + room
    assert bool(inside.all())


@pytest.mark.parametrize("name", ["trimmed-mean", "mean-around-median"])
def test_against_nobody_it_is_the_mean(name):
    torch.testing.assert_close(COORDINATES[name](UPDATES, 0), UPDATES.mean(0))


def test_examples():
    assert doctest.testmod(p2pfl.aggregators.coordinates).failed == 0
