"""A column keeps what its file or frame declares, in training and in new rows."""

import datetime
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pyreadstat
import pytest

from p2pfl.course.build import prepare
from p2pfl.course.building.new_rows import read_features
from p2pfl.course.building.site_tables import whole_table
from p2pfl.course.config import from_mapping
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.cells import frame_grid, read_grid
from p2pfl.data.table_readers.display_formats import with_format
from p2pfl.data.table_readers.features import read_csv
from p2pfl.data.table_readers.frames import of_frames, with_label
from p2pfl.errors import ConfigError
from p2pfl.tables.variables.design import Feature
from tests.tables.methods.test_levels import PAIN, with_labels

PATH = Path("the table")
NOON = datetime.datetime(2020, 7, 1, 12)
DAY = NOON.date()


@pytest.fixture(autouse=True)
def _no_trial(monkeypatch):
    """Spares a process for each file; see test_trial_read.py."""
    monkeypatch.setattr("p2pfl.data.table_readers.cells.read_on_trial", lambda *_: [])


def column(cells, **spec):
    frame = pl.DataFrame({"x": cells}) if isinstance(cells, list | pl.Series) else pd.DataFrame({"x": cells})
    return whole_table(DataSpec(missing="fill", **spec), frame).columns["x"]


@pytest.mark.parametrize(
    ("parser", "formats", "number", "expected"),
    [
        ("dta", "%td %d %-td %tdnn/dd/CCYY %dM_d,_CY %tdCCYY", 22_097, DAY),
        ("dta", "%tc %tC %tcHH:MM %tcDDmonCCYY", 22_097.5 * 86_400e3, NOON),
        ("dta", "%tw", 60 * 52 + 26, DAY),
        ("dta", "%tm %tmMon_CCYY", 60 * 12 + 6, DAY),
        ("dta", "%tq", 60 * 4 + 2, DAY),
        ("dta", "%th", 60 * 2 + 1, DAY),
        ("sav", "DATE11 ADATE10 EDATE8 JDATE7 SDATE10 QYR8 MOYR8 WKYR10 DATETIME22.1 YMDHMS19", 13_812_984_000, NOON),
        ("sav", "TIME8 DTIME11.2 MTIME5", 108_000, 108_000),
        ("xport", "DATE9 DDMMYYP10 MONYY7 E8601DA WORDDATE18 YYQ6", 22_097, DAY),
        ("sas7bdat", "DATETIME20 DTDATE9 E8601DT19 DATEAMPM", 22_097.5 * 86_400, NOON),
        ("sas7bdat", "TIME8 HHMM5 MMSS", 108_000, 108_000),
    ],
)
def test_a_display_format_changes_no_value(parser, formats, number, expected):
    for shown in formats.split():
        assert with_format(pl.Series([number, None]), parser, shown)[0].to_list() == [expected, None], shown


@pytest.mark.parametrize(("parser", "formats"), [("dta", "%9.0g %ty %tg"), ("sav", "F8.2 DOT9 DOLLAR8 MONTH3 WKDAY3")])
def test_other_formats_declare_nothing(parser, formats):
    assert not any(with_format(pl.Series([1.0]), parser, shown) for shown in formats.split())


@pytest.mark.parametrize(
    "texts",
    [["007", "012"], ["1", "2"], ["250.1", "250.10"], ["250.1", "401.9", "V45.0"], ["1,5", "1,50"], ["614S", "615S"]],
)
def test_declared_text_stays_text(texts):
    assert list(column(texts).values) == texts


def test_text_still_spells_what_its_frame_could_not_read():
    np.testing.assert_array_equal(column(["1", "?", "2.5"]).cells, [1, np.nan, 2.5])
    assert column(["007", "?"]).values == ("007",)
    assert column(["1970-01-02"]).date


def test_a_declared_category_is_missing_only_if_the_course_says_so():
    regions = pd.Categorical(["NA", "EU", None], ["NA", "AS", "EU"])
    assert (column(regions).values, column(regions).is_ordered) == (("NA", "EU"), True)
    assert column(regions, missing_values=("NA",)).values == ("EU",)


def test_types_of_frames():
    assert column(pd.Categorical([1.0, 2.0], [2.0, 1.0])).values == ("2", "1")
    assert column(pd.array([0.1], "Float32")).cells.tolist() == [0.1]
    assert column([2**53, 2**53 + 1]).values == ("9007199254740992", "9007199254740993")
    truths, wait = column([True, True]), column([datetime.timedelta(hours=30)])
    assert (truths.is_truth, truths.cells.tolist()) == (True, [1, 1])
    assert (wait.unit, wait.cells.tolist()) == ("seconds", [108_000])


def test_parquet_without_pyarrow_says_that_the_order_is_lost(tmp_path, monkeypatch):
    pytest.importorskip("pyarrow")  # to write the file
    pd.DataFrame({"x": pd.Categorical(["b", "a"], ["b", "a"]), "n": pd.Categorical([2, 1])}).to_parquet(tmp_path / "t")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    grid = read_grid(tmp_path / "t")
    assert ["'x'" in note and "pyarrow" in note for note in grid.notes] == [True]
    assert grid.declared["n"].levels == ("1", "2")


@pytest.mark.parametrize("missing", ["3", "bad"])
@pytest.mark.parametrize("labels", [PAIN, {3: "bad"}], ids=["all", "some"])
def test_a_missing_value_is_named_by_its_code_or_its_label(missing, labels):
    grid = with_labels(pl.DataFrame({"x": [1, 2, 3]}), x=labels)
    found = whole_table(DataSpec(missing="fill", missing_values=(missing,)), grid).columns["x"]
    np.testing.assert_array_equal(found.as_codes().cells, [1, 2, np.nan])


def test_a_derived_column_is_not_guessed_again():
    derive = {"code": "ifelse(x > 1, '007', 'NA')", "less": "x - 2"}
    spec = DataSpec(derive=derive, missing_values=("-1", "NA"), use=("code", "less"))
    found = read_csv(PATH, spec, frame_grid(PATH, pl.DataFrame({"x": [1, 2, 3], "label": [0, 1, 0]})))
    assert found.features == ("code=007", "code=NA", "less")
    assert found.x[:, 2].tolist() == [-1, 0, 1]


def test_a_model_for_a_quantity_learns_the_codes():
    grid = with_labels(pl.DataFrame({"x": [5, 6, 7], "label": [3, 1, 2]}), label=PAIN)
    assert read_csv(PATH, DataSpec(task="regression"), grid).y.tolist() == [3, 1, 2]


def prepared(folder, frames, codebooks, **data):
    """The data of a course that trains on these files, each with its value labels of y."""
    files = [str(folder / f"{at}.{'sav' if each else 'csv'}") for at, each in enumerate(codebooks)]
    for file, frame, each in zip(files, frames, codebooks, strict=True):
        if each:
            pyreadstat.write_sav(frame, file, variable_value_labels={"y": each})
        else:
            frame.to_csv(file, index=False)
    sites = {"topology": {"n": len(files) + 1}, "partition": {"scheme": "own"}}
    sites["course"] = {"name": "fedavg"}
    return prepare(from_mapping({"data": {"files": files, "source": files[0], "label": "y", **data}, **sites}))


@pytest.mark.slow
def test_sites_that_train_must_mean_the_same_by_the_codes_of_their_label(tmp_path):
    frames = [pd.DataFrame({"x": np.arange(60) / 7, "y": [1, 2, 3] * 20})] * 3
    flipped = dict(zip(PAIN, reversed(PAIN.values()), strict=True))
    prepared(tmp_path, frames, [None, PAIN, PAIN], task="regression")
    with pytest.raises(ConfigError, match="codes of column 'y'"):
        prepared(tmp_path, frames, [None, PAIN, flipped], task="regression")
    assert prepared(tmp_path, frames, [PAIN, PAIN, flipped]).dataset.classes == tuple(PAIN.values())
    with pytest.raises(ConfigError, match="in label 'y'"):
        prepared(tmp_path, frames, [PAIN, PAIN, None])
    assert prepared(tmp_path, frames, [PAIN, PAIN, None], labels=["1", "2", "3"]).dataset.classes == ("1", "2", "3")


def test_codes_in_a_text_file_stay_apart_once_they_are_named_as_categories(tmp_path):
    (path := tmp_path / "t.csv").write_text("icd,label\n250.1,0\n250.10,1\n250,0\n250.0,1\n")
    assert any("'250.1', '250.10'" in note for note in read_csv(path, DataSpec()).notes)
    found = read_csv(path, DataSpec(categories={"icd": ()}))
    assert (len(found.features), found.x.sum(0).tolist()) == (4, [1, 1, 1, 1])


def test_frames_for_training_and_testing_keep_the_order_of_their_classes():
    x, levels = pd.DataFrame({"x": [1.0, 2.0]}), ["well", "ill"]
    labels = pd.Categorical(levels, levels), pd.Series(pd.Categorical(levels))
    assert of_frames(PATH, [with_label(PATH, x, y, DataSpec()) for y in labels], DataSpec()).classes == ("well", "ill")


def new_cells(path, values):
    """The numbers of two columns of new rows, or their places among a model's values."""
    features = [Feature(name=name, values=values) for name in ("every", "some")]
    table = read_features(path, SiteSpec(), features, None).table
    return [each.cells(table.columns[each.name]).tolist() for each in features]


def test_new_rows_are_read_as_the_model_has_learnt_them(tmp_path):
    pytest.importorskip("pyarrow")
    codes = pd.DataFrame({"every": [3, 2], "some": [3, 2]})
    pyreadstat.write_sav(codes, path := tmp_path / "t.sav", variable_value_labels={"every": PAIN, "some": {3: "bad"}})
    assert new_cells(path, None) == [[3, 2], [3, 2]]
    assert new_cells(path, ["2", "3"]) == [[1, 0], [1, 0]]
    assert new_cells(path, ["mild", "bad"]) == [[1, 0], [1, 2]]
    codes.astype(str).to_parquet(path := tmp_path / "t.parquet")
    assert new_cells(path, None) == [[3, 2], [3, 2]]
    with pytest.raises(ConfigError, match=r"column 'every'.*in place of codes"):
        new_cells(path, ["mild", "bad"])
