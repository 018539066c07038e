"""`statistics` against pandas, and what its result hides."""

from functools import cache
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.questions import Enquiry
from p2pfl.tables.methods.statistics import Describing, StatisticsSettings
from p2pfl.tables.summary.description import QUANTILES, Statistics
from p2pfl.tables.variables.distribution import cell_edges, cells_of

pytestmark = pytest.mark.slow
HEART = Path(__file__).parents[2] / "published" / "heart.csv"


def course(count=3, **settings):
    return {"course": {"name": "statistics", **settings}, "topology": {"n": count + 1}}


def described(frame, count=3, **settings):
    """The statistics of a frame that is dealt to sites, or of a list with one for each site."""
    tables = course(count, **settings)
    if isinstance(frame, list):
        tables, frame = course(len(frame), **settings) | {"partition": {"scheme": "own"}}, dict(enumerate(frame, 1))
    return msgspec.json.decode(p2pfl.simulate(tables, data=frame).result, type=Statistics)


def column(result, name):
    return next(each for each in result.columns if each.name == name)


def counts(result, name, group=0):
    return {part.name or part.upper or part.kind: part.counts[group] for part in column(result, name).parts}


@cache
def awkward():
    """Columns of all scales, with missing cells, in three groups."""
    rng, rows = np.random.default_rng(0), 1500
    base, group = rng.normal(size=rows), rng.integers(0, 3, rows)
    frame = pd.DataFrame(
        {
            "group": np.array(["a", "b", "c"])[group],
            "normal": base + group,
            "tiny": 1e-15 * rng.lognormal(size=rows),
            "huge": 1e30 * (2 + base + rng.normal(size=rows)),
            "offset": 1.7e9 + rng.integers(0, 1000, rows),
            "apart": 1e3 * group + rng.random(rows),
            "skewed": np.where(rng.random(rows) < 0.6, 0, np.round(rng.lognormal(5, 2, rows))),
            "colour": rng.choice(["red", "green", "blue"], rows),
        }
    )
    for name in ("normal", "huge", "colour"):
        frame.loc[rng.random(rows) < 0.1, name] = None
    return frame, described(frame, 4, by="group")


def test_counts_moments_and_correlations_equal_those_of_pandas():
    frame, result = awkward()
    assert result.groups == ["a", "b", "c"]
    for group, rows in enumerate([frame, *(rows for _, rows in frame.groupby("group"))]):
        assert result.rows[group] == len(rows)
        assert counts(result, "colour", group) == {**rows.colour.value_counts(), "missing": rows.colour.isna().sum()}
        for name in result.correlated:
            own = column(result, name)
            assert (own.parts[-1].counts[group], own.zeros[group]) == (rows[name].isna().sum(), (rows[name] == 0).sum())
            assert own.mean[group] == pytest.approx(rows[name].mean(), rel=1e-12, abs=0)
            assert own.deviation[group] == pytest.approx(rows[name].std(), rel=1e-12, abs=0)
        centred = rows[result.correlated] - rows[result.correlated].mean()  # else pandas loses digits of `offset`
        np.testing.assert_allclose(result.correlations[group], centred.corr(), rtol=0, atol=1e-12)


def test_quantiles_are_within_one_cell_and_bins_are_exact():
    frame, result = awkward()
    assert len(result.correlated) == 6
    for name in result.correlated:
        own, values = column(result, name), frame[name].dropna()
        edges = cell_edges(own.mean[0], own.deviation[0])
        for group, rows in enumerate([frame, *(rows for _, rows in frame.groupby("group"))]):
            expected = rows[name].quantile(list(QUANTILES)).to_numpy()
            assert np.abs(cells_of(np.array(own.quantiles[group]), edges) - cells_of(expected, edges)).max() <= 1
        bins = pd.cut(values, [-np.inf, *(part.upper for part in own.parts[:-2]), np.inf]).value_counts(sort=False)
        assert len(bins) == 10 or name == "apart"  # its values lie in six cells
        assert bins.min() >= 10
        assert all(part.counts[0] in (count, "hidden") for part, count in zip(own.parts, bins, strict=False))


def test_the_result_does_not_depend_on_how_rows_are_dealt():
    frame = awkward()[0][["normal", "skewed", "offset"]]
    one, five = described(frame, 1, privacy="plain"), described(frame, 5)
    assert (one.columns, one.correlations) == (five.columns, five.correlations)


def test_two_groups_get_differences_and_information_values():
    heart = pd.read_csv(HEART)
    result = described(heart, by="ill", cuts={"age": [45, 55, 200]})
    shares = pd.crosstab(pd.cut(heart.age, [0, 45, 55, 200]), heart.ill, normalize="columns")
    evidence, age = np.log(shares[1] / shares[0]), column(result, "age")
    assert [part.upper for part in age.parts[:-1]] == [45, 55, None]
    assert [part.evidence for part in age.parts[:-1]] == pytest.approx(list(evidence), rel=1e-12)
    assert age.information_value == pytest.approx(((shares[1] - shares[0]) * evidence).sum(), rel=1e-12)
    by = heart.groupby("ill").age
    assert age.difference == pytest.approx(by.mean().diff()[1] / np.sqrt(by.var().mean()), rel=1e-12)


def test_heart_gives_the_note_about_zurich():
    data = {"source": str(HEART), "group": "hospital", "drop": ["test"]}
    tables = course(4, by="ill", sites=True) | {"data": data, "partition": {"scheme": "natural"}}
    result = msgspec.json.decode(p2pfl.simulate(tables).result, type=Statistics)
    assert [note for note in result.notes if "cholesterol" in note] == [
        "column 'cholesterol' is always 0 at hospital 2; check whether that stands for a missing value"
    ]
    assert {site.name: site.rows for site in result.sites}["hospital 2"] == 46


def sites_with(**columns):
    """Three sites of 40 rows, with these columns of 120 values, and one of noise."""
    frame = pd.DataFrame({"noise": np.random.default_rng(0).normal(size=120), **columns})
    return [frame[start : start + 40] for start in (0, 40, 80)]


def test_a_site_whose_mean_is_far_or_whose_column_is_empty_is_noted():
    weight = np.random.default_rng(1).normal(75, 10, 120) * np.repeat([1, 2.2, 1], 40)
    result = described(sites_with(weight=weight, new=[*range(40), *range(40), *[None] * 40]), sites=True)
    assert [note.partition(";")[0] for note in result.notes] == [
        "column 'weight' is far higher at seat 2 than at the other sites",
        "column 'new' is empty at seat 3",
    ]


def test_sites_name_only_frequent_categories_and_common_columns():
    town = ["Ulm"] * 31 + ["Secretville"] * 9 + ["ULM"] * 28 + ["Bonn"] * 12 + ["Ulm"] * 37 + ["bonn"] * 3
    sites = sites_with(town=town, id=[f"patient {number}" for number in range(120)])
    sites[1] = sites[1].rename(columns={"town": " TOWN"}).assign(extra=1.0)
    result = described(sites)
    assert [each.name for each in result.columns] == ["noise", "town", "id"]
    assert counts(result, "town") == {"Bonn": "hidden", "ULM": 96, "other": "<10", "missing": 0}
    assert counts(result, "id") == {"other": 120, "missing": 0}
    assert "'extra'" in result.notes[0]


@pytest.mark.smoke
def test_the_result_has_no_extreme_value_and_no_mean_that_few_rows_decide():
    flag, spread = [1] * 3 + [0] * 117, np.random.default_rng(2).normal(size=120)
    result = described(sites_with(flag=flag, spread=spread, rare=[7.25] * 4 + [None] * 116), sites=True)
    for name in ("flag", "rare"):
        own, place = column(result, name), [each.name for each in result.columns].index(name)
        assert (own.mean, own.deviation, own.zeros, own.quantiles) == ([None], [None], ["hidden"], [[None] * 5])
        assert result.sites[0].columns[place].mean is None
    assert counts(result, "rare") == {"bin": "<10", "missing": "hidden"}
    assert {*result.correlations[0][result.correlated.index("flag")]} == {None}
    own = column(result, "spread")
    told = [value for value in (*own.quantiles[0], *(part.upper for part in own.parts)) if value is not None]
    assert np.sort(spread)[8] < min(told)
    assert max(told) < np.sort(spread)[-9]


def test_a_small_count_of_one_site_does_not_follow_from_the_others():
    value = np.random.default_rng(3).normal(size=120)
    value[[*range(3), *range(40, 52), *range(80, 100)]] = np.nan
    result = described(sites_with(value=value), sites=True)
    assert column(result, "value").parts[-1].counts == [35]
    assert [site.columns[1].missing for site in result.sites] == ["<10", "hidden", 20]


def test_a_small_group_is_left_out_because_all_rows_minus_the_others_would_show_it():
    arm = ["a", "b"] * 58 + [None] * 4
    sites = sites_with(arm=arm)
    result = described(sites, by="arm")
    assert (result.groups, result.rows) == (["a", "b"], [116, 58, 58])
    assert column(result, "noise").mean[0] == pytest.approx(pd.concat(sites).noise[:116].mean(), rel=1e-12)
    assert described(sites, by="arm", min_rows=4).rows == [120, 58, 58, 4]


def test_a_mean_that_one_group_hides_does_not_follow_from_the_others():
    result = described(
        sites_with(arm=["a", "b", "c"] * 40, flag=[int((n % 3 and n % 2) or n < 4) for n in range(120)]), by="arm"
    )
    flag = column(result, "flag")
    assert flag.parts[1].counts[:2] == [43, "<10"]
    assert flag.mean[:2] == [43 / 120, None]
    assert flag.mean.count(None) == 2


def test_a_total_that_overflows_names_its_column():
    with pytest.raises(CourseError, match="'debt'"):
        described(sites_with(debt=[3e37] * 120))


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"course.fraction": 0.5}, "course.fraction"),
        ({"course.quorum": 0.5}, "course.quorum"),
        ({"course.robust.rule": "median"}, "course.robust"),
        ({"compress.up.select": "top-k"}, r"\[compress\]"),
        ({"privacy.mode": "ldp", "privacy.epsilon": 1.0}, "privacy.unit"),
        ({"partition.scheme": "bootstrap"}, "partition.scheme"),
        ({"topology.n": 3}, "course.privacy"),
        ({"topology.family": "ring"}, "topology"),
        ({"course.by": "il"}, "course.by.*'ill'"),
        ({"course.cuts": {"age": [2, 1]}}, "course.cuts.age"),
        ({"course.cuts": {"ages": [1]}}, "course.cuts.*'age'"),
        ({"course.min_rows": 300}, "course.min_rows"),
        ({"course.rounds": 2}, "course.rounds"),
        ({"data.source": "digits"}, "data.source"),
    ],
)
def test_a_mistake_names_its_field(changes, field):
    with pytest.raises(ConfigError, match=field):
        p2pfl.simulate(course() | {"data": {"source": str(HEART)}}, settings=changes)


def test_a_column_with_too_many_values_cannot_divide():
    with pytest.raises(CourseError, match=r"course\.by"):
        described(sites_with(other=range(120)), by="noise")


@pytest.mark.smoke
def test_a_site_tells_its_own_statistics_only_if_the_course_has_them():
    table = SiteTable({"x": SiteColumn(np.arange(20.0))})
    asked = msgspec.msgpack.encode(
        msgspec.convert({"stage": "sites", "min_rows": 0, "columns": [{"name": "x"}]}, Enquiry)
    )
    assert Describing(StatisticsSettings(sites=True)).tell(asked, table, 0)
    with pytest.raises(CourseError, match=r"course\.sites"):
        Describing(StatisticsSettings()).tell(asked, table, 0)
