"""A reader who knows all that is published cannot tell a small count."""

import numpy as np
import pytest
from scipy.optimize import LinearConstraint, milp

from p2pfl.tables.variables.small_cells import hidden_cells

LEAST = 10


def possible_range(counts, hidden, cell):
    """The smallest and the largest value of a cell that agree with the published table, by integer programming."""
    small = (counts > 0) & (counts < LEAST)
    low = np.where(small, 1, np.where(hidden, LEAST, counts)).ravel()
    high = np.where(small, LEAST - 1, np.where(hidden, np.inf, counts)).ravel()
    rows, columns = counts.shape
    totals = np.kron(np.eye(rows), np.ones(columns))
    first = np.kron([[-1, *[1] * (rows - 1)]], np.eye(columns))
    known = [LinearConstraint(totals, counts.sum(1), counts.sum(1)), LinearConstraint(first, 0, 0)]
    goal = np.eye(counts.size)[np.ravel_multi_index(cell, counts.shape)]
    return [round(way * milp(way * goal, constraints=known, integrality=1, bounds=(low, high)).fun) for way in (1, -1)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_small_count_follows_from_the_totals(seed):
    rng = np.random.default_rng(seed)
    groups = rng.choice([0, 1, 1, 4, 9, 10, 25, 60], (1 + seed % 3, 3 + seed % 2))
    groups[:, 0], groups[0, 1] = groups[:, 0] + 30, 1 + seed % 9
    counts = np.vstack([groups.sum(0), groups])
    hidden = hidden_cells(counts, LEAST)
    assert not hidden[counts == 0].any()
    for cell in np.argwhere((counts > 0) & (counts < LEAST)).tolist():
        low, high = possible_range(counts, hidden, cell)
        assert low < high


def test_only_the_next_smallest_is_hidden_and_totals_stay():
    counts = np.array([[53, 70, 45], [3, 40, 20], [50, 30, 25]])
    assert hidden_cells(counts, LEAST).astype(int).tolist() == [[0, 0, 0], [1, 0, 1], [1, 0, 1]]
    assert not hidden_cells(counts, 3).any()
