"""Files that store types: their numbers are never guessed, and no type gives a traceback."""

import datetime
import json
import math
import os
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from p2pfl.data.specs import DataSpec, OwnExport, SiteSpec, is_table
from p2pfl.data.table_readers.cells import grid_of, read_grid
from p2pfl.data.table_readers.features import read_columns, read_csv
from p2pfl.data.table_readers.frames import of_frames
from p2pfl.data.table_readers.typed import json_lines, read_json_lines, read_parquet
from p2pfl.errors import ConfigError
from tests.data.table_readers.test_trial_read import workbook

pytestmark = pytest.mark.slow

DOSES = [1.125, 2.375, 3.5]
ROWS = [{"a": 1.5, "b": "NaN [Infinity]", "label": 0}, {"a": math.nan, "b": 'x"\n', "label": 1}]


@pytest.mark.parametrize(("more", "decimal"), [({}, ","), ({"kg": ["70,5", "80,2", "1.250"]}, "")])
def test_stored_numbers_have_no_decimal_mark(more: dict[str, list[str]], decimal: str) -> None:
    grid = grid_of(pl.DataFrame({"dose": DOSES, "gaps": [1.125, None, 1.125], **more, "label": [0, 1, 0]}))
    found = read_csv(Path("frame"), DataSpec(decimal=decimal, missing="fill"), grid)
    assert found.x.T[:2].tolist() == [DOSES, [1.125] * 3]
    assert not more or found.x[2, 2] == 1250


def test_stored_numbers_do_not_decide_the_mark_of_texts() -> None:
    grid = grid_of(pl.DataFrame({"dose": DOSES, "kg": ["1,250", "3", "4"], "label": [0, 1, 0]}))
    with pytest.raises(ConfigError, match=r"column 'kg' .*data\.decimal"):
        read_csv(Path("frame"), DataSpec(), grid)


def test_excel_stores_a_type_for_each_cell(tmp_path: Path) -> None:
    def cell(value: object) -> str:
        return f'<c t="inlineStr"><is><t>{value}</t></is></c>' if isinstance(value, str) else f"<c><v>{value}</v></c>"

    rows = [("Title",), ("a", "B", "label"), (1.125, 1e-12, 0), (), ("1.125", 0, 1), ("2,5", 1.23456789e-5, 1)]
    path = workbook(tmp_path / "a.xlsx", "".join(f"<row>{''.join(map(cell, row))}</row>" for row in rows))
    columns = read_columns(path, DataSpec())
    assert [columns[name].numbers().tolist() for name in "aB"] == [[1.125, 1125, 2.5], [1e-12, 0, 1.23456789e-5]]
    assert read_csv(path, SiteSpec(own=OwnExport({"dose": "a"}))).x[:, 0].tolist() == [1.125, 1125, 2.5]


def test_parquet_types_are_read_or_refused(tmp_path: Path) -> None:
    periods = {each: pd.period_range("2024-01-01", periods=3, freq=each) for each in ("M", "Q", "Y", "W", "D", "h")}
    zoned = pd.to_datetime(["2024-01-01T10:00+05:30"] * 3)
    table = pa.Table.from_pandas(pd.DataFrame({**periods, "zoned": zoned, "label": [0, 1, 0]}))
    more = {
        "flag": pa.array([1, 0, 1], pa.bool8()),
        "far": pa.array([2**31 - 1, 0, 1], pa.date32()),
        "later": pa.array([-(2**62), 0, 1], pa.timestamp("ms", "Mars/Base")),
        "range": pa.array(pd.interval_range(0, 3)),
        "visits": pa.array([[1], [0], []], pa.list_(pa.timestamp("ms", "+05:30"))),
    }
    for name, column in more.items():
        table = table.append_column(name, column)
    path, environment = tmp_path / "a.parquet", dict(os.environ)
    pq.write_table(table, path)
    columns = read_columns(path, DataSpec(drop=("range", "visits")))
    for name, each in periods.items():
        expected = (each.to_timestamp() - pd.Timestamp(0)) / pd.Timedelta(days=1)
        np.testing.assert_allclose(columns[name].numbers(), expected, rtol=1e-12)
    assert columns["zoned"].numbers().tolist() == [zoned[0].timestamp() / 86_400] * 3
    assert columns["flag"].seen() == ("False", "True")
    for name in ("far", "later"):
        with pytest.raises(ConfigError, match=f"line 1, column '{name}'"):
            columns[name].numbers()
    with pytest.raises(ConfigError, match=r"'range' .*data\.drop"):
        read_columns(path, DataSpec())
    assert all(len(column.to_list()) == 3 for column in read_grid(path).columns.values())  # as `predict` needs them
    assert os.environ == environment


def test_periods_and_zones_of_a_data_frame() -> None:
    zoned = pd.to_datetime(["1970-01-02T05:30+05:30"] * 2)
    frame = pd.DataFrame({"a": pd.period_range("1970-01", periods=2, freq="M"), "b": zoned, "label": [0, 1]})
    assert of_frames(Path("frame"), [frame], DataSpec()).x.tolist() == [[0, 1], [31, 1]]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.json", json.dumps(ROWS, indent=2)),
        ("a.json", json.dumps({"count": 2, "tags": ["x"], "data": ROWS})),
        ("a.json", "\n".join(map(json.dumps, ROWS))),
        ("a.jsonl", "\n".join(map(json.dumps, ROWS))),
    ],
)
def test_json_as_python_writes_it(name: str, text: str) -> None:
    found = read_json_lines(json_lines(Path(name), text.encode("utf-8-sig")))
    assert found.to_dicts() == [ROWS[0], ROWS[1] | {"a": None}]


@pytest.mark.parametrize("text", ["[]", "[[1, 2]]", '[{"a": 1}', '{"a": {"0": 1}}', "[" * 100_000])
def test_other_json_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=r"a\.json"):
        json_lines(Path("a.json"), text.encode())


def test_a_json_file_is_a_table(tmp_path: Path) -> None:
    (path := tmp_path / "a.json").write_text(json.dumps([*ROWS, {"a": 2.5, "label": 1, "c": -math.inf}]))
    assert is_table(path)
    assert read_csv(path, DataSpec(drop=("b", "c"), missing="fill")).x.tolist() == [[1.5], [2], [2.5]]
    with pytest.raises(ConfigError, match="line 3, column 'c'"):
        read_csv(path, DataSpec(drop=("b",), missing="fill"))


def test_int96_times_keep_their_century() -> None:
    days, file = [datetime.datetime(year, 12, 31) for year in (1, 2024, 9999)], pa.BufferOutputStream()
    table = pa.table({"until": pa.array(days, pa.timestamp("us"))})
    pq.write_table(table, file, use_deprecated_int96_timestamps=True, store_schema=False)
    assert read_parquet(file.getvalue().to_pybytes())["until"].to_list() == days
