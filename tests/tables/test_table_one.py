"""Table 1 against R and scipy, and what its tests hide."""

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from p2pfl.course.simulation.run import simulate
from tests.published.live_r import r_frame
from tests.tables.methods.regressions import decoded, gbsg2, setup_of

pytestmark = pytest.mark.slow


def table_one(frame, by, **settings):
    return decoded(
        "statistics", simulate(setup_of("statistics", frame, {}, by=by, **settings)).result.encode()
    ).table_one()


@pytest.mark.parametrize("by", ["horTh", "tgrade"])
def test_p_values_equal_r(by):
    frame = gbsg2()[["age", "tsize", "horTh", "tgrade", "menostat"]].copy()
    frame.loc[::3, ["age", "menostat"]] = None
    frame.loc[::11, by] = None
    test = f"function(x) (if (is.numeric(x)) oneway.test(x ~ d${by}) else chisq.test(x, d${by}))$p.value"
    expected = r_frame(f"data.frame(lapply(d[names(d) != '{by}'], {test}))", frame, ()).iloc[0].to_dict()
    tests = table_one(frame, by, min_rows=0).tests
    assert {name: each.p for name, each in tests.items()} == pytest.approx(expected, rel=1e-9)


@pytest.mark.smoke
def test_the_table_has_means_and_counts_by_group():
    frame = gbsg2()[["tsize", "tgrade", "horTh"]]
    welch = stats.ttest_ind(*(rows for _, rows in frame.groupby("horTh")["tsize"]), equal_var=False).pvalue
    pearson = stats.chi2_contingency(pd.crosstab(frame["tgrade"], frame["horTh"])).pvalue
    _, size, grade, *_ = table_one(frame, "horTh").frame().to_numpy().tolist()
    assert (size[2], size[-1]) == (f"{frame['tsize'].mean():.4g} ({frame['tsize'].std():.4g})", f"{welch:.4f}")
    assert grade == ["tgrade", "I", "81 (12%)", "48 (11%)", "33 (13%)", f"{pearson:.4f}"]


def test_a_count_of_missing_cells_that_only_protects_a_small_one_costs_no_test():
    frame = pd.DataFrame({"arm": [*"a" * 200, *"b" * 200], "x": np.random.default_rng(0).normal(size=400)})
    frame.loc[195:211, "x"] = np.nan  # 5 and 12
    table = table_one(frame, "arm")
    assert table.frame().to_numpy().tolist()[-1][3:5] == ["<10", "hidden"] and table.tests["x"].approximate
    welch = stats.ttest_ind(*(rows.dropna() for _, rows in frame.groupby("arm")["x"]), equal_var=False)
    assert table.tests["x"].p == pytest.approx(welch.pvalue, rel=1e-9)


def test_tables_that_differ_only_in_hidden_cells_give_the_same_tests():
    def with_few(count):
        values = np.linspace(0, 1, 200 - count)
        first = [*stats.zscore(values, ddof=1), *[np.nan] * count]
        kinds = ["rare"] * count + ["usual"] * (300 - count) + ["rare"] * 100
        frame = pd.DataFrame({"arm": [*"a" * 200, *"b" * 200], "x": [*first, *np.linspace(-1, 1.3, 200)], "k": kinds})
        return table_one(frame, "arm").tests

    one, other = with_few(2), with_few(8)
    assert [*one] == [*other] == ["x"] and one["x"].approximate
    assert one["x"].p == pytest.approx(other["x"].p, rel=1e-9)
