"""Bins, quantiles and grids of time lose nothing to a long tail, or to far values."""

import numpy as np
import pandas as pd
import pytest
from statsmodels.duration.survfunc import SurvfuncRight, survdiff

from p2pfl.tables.regression.time_grid import TimeGrid
from p2pfl.tables.summary.description import QUANTILES
from tests.tables.methods.regressions import column
from tests.tables.methods.test_few_rows import result_of

pytestmark = pytest.mark.slow
ROWS = 3000
ROW, Z = np.arange(ROWS), np.random.default_rng(0).normal(size=ROWS)
ILL = (np.random.default_rng(1).logistic(size=ROWS) < 3 * Z) * 1
COLUMNS = {
    "long tail": np.exp(4 * Z + 3),
    "negative": -np.exp(6 * Z),
    "both tails": np.sinh(6 * Z),
    "many zeros": np.exp(5 * Z) * (Z > -0.3),
    "a code for unknown": np.where(ROW % 40, 50 + 10 * Z, 99_999_999),
    "days, and the year 9999": np.where(ROW % 40, np.rint(19_000 + 300 * Z), 2_932_896),
    "one far value": np.where(ROW, Z, 1e12),
}


@pytest.mark.parametrize("values", COLUMNS.values(), ids=COLUMNS)
def test_quantiles_have_the_right_ranks(values):
    (found,) = result_of("statistics", pd.DataFrame({"y": values})).columns
    for share, value in zip(QUANTILES, found.quantiles[0], strict=True):
        assert (values < value).mean() - 0.005 <= share <= (values <= value).mean() + 0.005


@pytest.mark.parametrize("person", ["", "id"])
@pytest.mark.parametrize("values", COLUMNS.values(), ids=COLUMNS)
def test_bins_have_about_equal_sizes(values, person):
    frame = pd.DataFrame({"x": values, "y": ILL} | ({"id": ROW // 2} if person else {}))
    cuts = result_of("boost", frame, {"person": person}, rounds=1, depth=1, bins=20).design.features[0].cuts
    assert len(cuts) == 19 and np.bincount(np.searchsorted(cuts, values[values != 0])).max() < 1.4 * ROWS / 20


@pytest.mark.parametrize("name", ["boost", "forest"])
def test_trees_predict_as_well_from_a_column_as_from_its_logarithm(name):
    def auc(values):
        frame = pd.DataFrame({"x": values, "y": ILL, "id": ROW})
        return result_of(name, frame, {"person": "id"}, rounds=5, depth=3, holdout=0.3).quality.metrics["auc"]

    assert auc(np.exp(4 * Z)) == pytest.approx(auc(Z), abs=0.01) and auc(Z) > 0.88


DAYS = pd.DataFrame(
    {"days": ROW[:600] // 2 + 1.0, "y": (ROW[:600] % 5 > 0) * 1, "arm": (Z[:600] > ROW[:600] / 600) * 1}
)


@pytest.mark.parametrize(("rows", "far"), [(1, 999_999), (1, 1e25), (30, 5e6), (350, 99_999)])
def test_far_times_change_neither_the_curves_nor_the_test(rows, far):
    frame = DAYS.assign(days=DAYS["days"].mask(DAYS.index >= 600 - rows, far))
    result = result_of("kaplan-meier", frame, {"time": "days"}, by="arm")
    assert result.log_rank.statistic == pytest.approx(survdiff(frame["days"], frame["y"], frame["arm"])[0], rel=1e-9)
    for curve, (_, arm) in zip(result.curves, frame.groupby("arm"), strict=True):
        oracle, steps = SurvfuncRight(arm["days"], arm["y"]), [each for each in curve.steps if each.time <= 300]
        expected = pd.Series(oracle.surv_prob, oracle.surv_times)[[each.time for each in steps]]
        assert len(steps) > 3 and [each.survival for each in steps] == pytest.approx(expected.tolist())


def test_a_common_baseline_depends_only_on_the_order_of_the_times():
    near, far, skewed = (
        column(result_of("cox", DAYS.assign(days=days), {"time": "days"}, baseline="common"), "estimate")["arm"]
        for days in (DAYS["days"], DAYS["days"].replace(300, 999_999), np.exp(DAYS["days"] / 20))
    )
    assert far == near == pytest.approx(skewed, rel=0.01)


def test_a_time_is_rounded_up_by_a_step_or_a_small_share():
    grid, times = TimeGrid(0.5, 4097 + 10 * 2048, 2048), np.exp(np.linspace(-3, 14, 500))
    ends = np.array([grid.time(cell) for cell in grid.cells(times)])
    assert ((times <= ends) & (ends - times < np.maximum(0.5, times / 2048))).all()
