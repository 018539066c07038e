"""The steps of growing trees, against searches over all rows and against difference quotients."""

import numpy as np
import pytest

from p2pfl.data.draws import drawn_rows, row_keys
from p2pfl.learn.columns.tree_growing import (
    BinLayout,
    ColumnBins,
    SplitRules,
    best_splits,
    drawn_columns,
    histograms,
    leaf_values,
)
from p2pfl.learn.columns.tree_objectives import ONE, TreeObjective, fixed
from p2pfl.tables.models.binned_rows import TreeNodes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_the_best_split_is_that_of_a_search_over_the_rows(seed):
    random = np.random.default_rng(seed)
    layout = BinLayout([ColumnBins(5, missing=True), ColumnBins(3, missing=True, ordered=False), ColumnBins(4)])
    bins, nodes = random.integers(0, [6, 4, 4], (120, 3)), random.integers(-1, 3, 120)
    values = np.column_stack([fixed(random.normal(size=120)), fixed(random.random(120)), np.ones(120, int)])
    cells = layout.cells_of(bins)
    found = best_splits(histograms(cells, values, nodes, 3, layout), layout, SplitRules(1.0, 1.0, 6))
    sides = [(bins[:, 0] > last) & (right | (bins[:, 0] < 5)) for last in range(5) for right in (False, True)]
    sides += [bins[:, 1] == value for value in range(3)] + [bins[:, 2] > last for last in range(3)]

    def worth(rows):
        first, second, count = values[rows].sum(0)
        return (first / ONE) ** 2 / (second / ONE + 1) if count >= 6 and second >= ONE else -np.inf

    for node in range(3):
        own = nodes == node
        assert found.gain[node] == pytest.approx(max(worth(own & s) + worth(own & ~s) for s in sides) - worth(own))
        right = own & (TreeNodes(np.array([found.split[node], -1, -1]), layout).leaves(cells)[0] == 2)
        assert (found.right[node] == values[right].sum(0)).all()
        assert leaf_values(found.right, 1.0)[node] == pytest.approx(
            -values[right, 0].sum() / (values[right, 1].sum() + ONE)
        )


@pytest.mark.parametrize("objective", [TreeObjective.of(2), TreeObjective.of(3), TreeObjective.of(None, absolute=True)])
def test_the_first_derivative_is_the_slope_of_the_loss(objective):
    random = np.random.default_rng(0)
    scores, labels = random.normal(size=(50, objective.outputs)), random.integers(0, 2, 50).astype(float)
    for output, step in enumerate(np.eye(objective.outputs) * 1e-6):
        slope = (objective.losses(scores + step, labels) - objective.losses(scores - step, labels)) / 2e-6
        assert objective.derivatives(scores, labels)[output, :, 0] / ONE == pytest.approx(slope, abs=1e-6)


def test_draws_follow_the_content_of_a_row_and_the_seeds():
    cells = np.random.default_rng(0).integers(0, 1000, (2, 20_000)).astype(float)
    first, second = (drawn_rows(row_keys(cells, 20_000), 0.3, 7, tree) for tree in (0, 1))
    assert (drawn_rows(row_keys(cells[:, ::-1], 20_000), 0.3, 7, 0)[::-1] == first).all()
    assert (first.mean(), (first & second).mean()) == pytest.approx((0.3, 0.09), abs=0.01)
    columns = drawn_columns(np.arange(4000), 10, 0.3, 7)
    assert (columns.sum(1) == 3).all()
    assert columns.mean(0) == pytest.approx(0.3, abs=0.03)
