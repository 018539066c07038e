"""The columns that sites agree on before a method learns."""

from dataclasses import dataclass

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.course.building.site_tables import site_tables
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError, CourseError
from p2pfl.sums.protocols.exact import Summand
from p2pfl.tables.methods.preparing import PreparedMethod, TableLearner, Wanted
from p2pfl.tables.sums.method import Question, TableSettings, run_alone
from p2pfl.tables.variables.design import Design

pytestmark = pytest.mark.slow


@dataclass
class Echo(TableLearner):
    """Its result is the design."""

    wanted: Wanted = None
    result = Design

    def begin(self, design, counts):
        return Question(msgspec.json.encode(design), b"")

    def answer(self, question, table, history=()):
        return Summand({"rows": [len(table)]})

    def advance(self, state, total):
        return state


def patients(rows=600):
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {
            "age": np.where(rng.random(rows) < 0.1, np.nan, rng.integers(20, 90, rows)),
            "dose": rng.lognormal(size=rows),
            "town": rng.choice(["Ulm", "Bonn", None], rows),
            "label": rng.integers(0, 2, rows),
        }
    )


def agreed(frames, wanted=None, told=None, **data):
    config = from_mapping({"course": {"name": "kmeans"}, "partition": {"scheme": "own"}, "data": data}, check=False)
    tables = list(site_tables(config, range(len(frames)), None, dict(enumerate(frames))).values())

    class Overheard(PreparedMethod):
        def tell(self, *arguments):
            (told if told is not None else []).append(said := super().tell(*arguments))
            return said

    method = Overheard(Echo(wanted or Wanted()), TableSettings(), config.data)
    for table in tables:
        method.check(table)
    return msgspec.json.decode(run_alone(method, tables), type=Design), tables


def thirds(frame):
    return [frame.iloc[at::3].copy() for at in range(3)]


def test_the_design_has_the_pooled_moments_and_bins_of_equal_size():
    frame = patients()
    design, _ = agreed(thirds(frame), Wanted(bins=8))
    assert (design.terms(), design.label.values, design.rows) == (
        ["age", "dose", "town=Bonn", "town=Ulm"],
        ["0", "1"],
        600,
    )
    for feature in design.features[:2]:
        values = frame[feature.name].dropna()
        assert (feature.mean, feature.deviation) == pytest.approx((values.mean(), values.std()), rel=1e-12)
        assert np.bincount(np.searchsorted(feature.cuts, values)) == pytest.approx([len(values) / 8] * 8, rel=0.2)
    assert [feature.has_missing for feature in design.features] == [True, False, True]


def test_no_bin_has_fewer_than_min_rows():
    frame = patients()
    cuts = agreed(thirds(frame), Wanted(bins=256))[0].features[1].cuts
    assert np.bincount(np.searchsorted(cuts, frame["dose"])).min() >= 10


def test_the_design_does_not_depend_on_the_dealing_or_on_the_export():
    frame = patients()
    ordered = frame.sort_values("dose")
    other = [ordered[:100], ordered[100:450].rename(columns=str.upper), ordered[450:].iloc[:, ::-1]]
    assert agreed(other, Wanted(bins=256))[0] == agreed(thirds(frame), Wanted(bins=256))[0]


def test_the_categories_of_a_column_that_another_site_lacks_stay_at_their_site():
    frames, told = thirds(patients()), []
    frames[1]["ward"] = "Oncology"
    design, _ = agreed(frames, told=told)
    assert "'ward'" in design.notes[0]
    assert (b"Ulm" in b"".join(told), b"Oncology" in b"".join(told)) == (True, False)


def test_flags_and_missing_cells_are_encoded_as_pandas_does():
    frame = patients()
    design, (table,) = agreed([frame])
    expected = pd.get_dummies(frame.drop(columns="label")).to_numpy(float)
    np.testing.assert_array_equal(design.matrix(table), expected)


@pytest.mark.smoke
def test_rows_without_a_named_class_or_with_dropped_gaps_have_no_label():
    frame = patients().astype({"label": float})
    frame.loc[:2, "label"] = [np.nan, 7, 7]
    design, (table,) = agreed([frame])
    assert np.flatnonzero(np.isnan(design.labels(table))).tolist() == [0, 1, 2]
    assert [(each.kind, each.setting) for each in design.changes] == [
        ("rows_dropped", ""),
        ("rows_dropped", "data.labels"),
    ]
    design, (table,) = agreed([patients()], missing="drop")
    assert design.rows == (~np.isnan(design.labels(table))).sum() == len(patients().dropna())


def test_ids_and_constants_are_left_out_with_a_note():
    design, _ = agreed(thirds(patients().assign(name=[f"P{row}" for row in range(600)], year=2020, land="DE")))
    assert [feature.name for feature in design.features] == ["age", "dose", "town"]
    assert "'name'" in design.notes[0] and "'year', 'land'" in design.notes[1]


@pytest.mark.parametrize(("label", "values"), [("label", ["0", "1"]), ("dose", None), ("town", ["Bonn", "Ulm"])])
def test_a_label_is_a_quantity_by_itself_if_it_has_more_than_two_numbers(label, values):
    assert agreed(thirds(patients()), Wanted(label="auto"), label=label)[0].label.values == values


@pytest.mark.parametrize(
    ("wanted", "data", "error", "setting"),
    [
        ({}, {"label": "dose"}, CourseError, r"data\.task"),
        ({}, {"label": "does"}, ConfigError, r"data\.label.*'dose'"),
        ({}, {"label": "town", "task": "regression"}, ConfigError, r"data\.label"),
        ({"time": True}, {}, ConfigError, r"data\.time"),
        ({"roles": {"weight": "town"}}, {}, ConfigError, r"course\.weight"),
        ({"roles": {"weight": "LABEL"}}, {}, ConfigError, "another role"),
    ],
)
def test_a_column_that_does_not_suit_its_role_is_named(wanted, data, error, setting):
    with pytest.raises(error, match=setting):
        agreed(thirds(patients()), Wanted(**wanted), **data)
