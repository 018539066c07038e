"""In a subset, the persons of all sites decide which categories stay, and no site names a value that is rare there."""

import msgspec
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.course.building.derived_tables import course_table
from p2pfl.course.config import from_mapping
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.tables.methods.questions import names_of
from p2pfl.tables.methods.statistics import Describing, StatisticsSettings
from p2pfl.tables.methods.totals import named_values

pytestmark = pytest.mark.slow


def frames(rare=0):
    """Among the old, each site has pain 1 and 2 four times, and `rare` times 5. All are frequent among the young."""
    found = []
    for seed in range(3):
        rng = np.random.default_rng(seed)
        old = [*[1, 2] * 4, *[3, 4] * 20, *[5] * rare]
        pain = np.array([*old, *[1, 2, 3, 4, 5] * 12])
        noise = rng.normal(size=len(pain))
        found.append(pd.DataFrame({"old": 1 * (np.arange(len(pain)) < len(old)), "pain": pain, "y": pain + noise}))
    return found


def old_rows(data):
    return p2pfl.study(data=data).where("old == 1")


@pytest.mark.parametrize("term", ["factor(pain)", "relevel(factor(pain), '1')", "cut(pain, c(0, 1, 2, 3, 4, 5))"])
def test_levels_that_are_frequent_only_together_keep_their_terms(term):
    fit = old_rows(frames()).glm(f"y ~ {term}")
    means = pd.concat(frames()).query("old == 1").groupby("pain")["y"].mean().to_numpy()
    assert fit.table["estimate"].tolist() == pytest.approx([means[0], *(means[1:] - means[0])])
    assert not fit.design.changes


@pytest.mark.smoke
def test_table_one_has_them_as_categories_and_as_groups():
    study = old_rows(frames()).derive(mild="pain == 1")
    counts = study.describe(["C(pain)"]).frame("counts").query("kind == 'category'")
    assert dict(zip(counts["value"], counts["rows"], strict=True)) == {"1": 12, "2": 12, "3": 60, "4": 60}
    assert study.describe(["y"], by="mild").rows == [144, 132, 12]


@pytest.mark.smoke
def test_a_level_with_few_persons_stays_unnamed_and_the_note_names_the_reference():
    fit = old_rows(frames(rare=3)).glm("y ~ factor(pain)")
    (change,) = fit.design.changes
    assert "the reference level 'pain=1'" in change.reason and "merged" not in str(change)
    assert fit.design.features[0].values == ["1", "2", "3", "4"]


def test_only_complete_rows_count_for_a_regression():
    data = [each.assign(x=np.where(each.index == 2, np.nan, each.index % 3)) for each in frames()]
    assert old_rows(data).glm("y ~ x + factor(pain)").design.features[1].values == ["2", "3", "4"]


def test_a_site_names_no_rare_value_and_nothing_that_an_expression_finds_outside_the_subset():
    cells = {"n": np.arange(60.0), "kind": np.array([1.0] * 30 + [2.0] * 21 + [777.0] * 9)}
    data = {"where": "n < 30", "derive": {"spy": "ifelse(n >= 40, 888, 1)"}, "categories": {"kind": [], "spy": []}}
    config = from_mapping({"course": {"name": "statistics"}, "data": data})
    table = course_table(config, SiteTable({name: SiteColumn(each) for name, each in cells.items()}))
    told = names_of(table, "", 10)
    assert {each.name: each.values for each in told.whole} == {"kind": ["1", "2"]}
    assert not any(secret in msgspec.json.encode(told) for secret in (b"777", b"888"))
    assert ("kind", "2") in named_values(Describing(StatisticsSettings()), table, 10)  # for the site's terms
