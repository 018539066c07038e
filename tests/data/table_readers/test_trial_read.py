"""Files that would crash a native parser are refused by name."""

import datetime
import json
import struct
import sys
import zipfile
from decimal import Decimal
from pathlib import Path

import polars as pl
import pytest

from p2pfl.data.table_readers.cells import column_names, read_grid
from p2pfl.errors import ConfigError
from tests.data.test_limits import MIB, refusal, small_limit, written  # noqa: F401 - small_limit is a fixture

pytestmark = pytest.mark.slow
ONE = "<c><v>1</v></c>"
linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the memory of the trial")


def workbook(path: Path, rows: str, strings: str = "<sst/>") -> Path:
    """An Excel file with one sheet, which states that it has only one cell."""
    relations = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as book:
        for name, kind, target in (
            ("_rels/.rels", "officeDocument", "xl/workbook.xml"),
            ("xl/_rels/workbook.xml.rels", "worksheet", "sheet.xml"),
        ):
            link = f'<Relationship Id="one" Type="{relations}/{kind}" Target="{target}"/>'
            book.writestr(name, f"<Relationships>{link}</Relationships>")
        sheets = '<sheets><sheet name="data" r:id="one"/></sheets>'
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{relations}">{sheets}</workbook>')
        book.writestr("xl/sheet.xml", f'<worksheet><dimension ref="A1"/><sheetData>{rows}</sheetData></worksheet>')
        book.writestr("xl/sharedStrings.xml", strings)
    return path


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    ("rows", "strings", "cause"),
    [
        pytest.param(f'<row>{ONE}<c r="XFD1048576"><v>1</v></c></row>', "<sst/>", "spans", marks=linux),
        pytest.param(f"<row>{ONE}</row>", '<sst uniqueCount="99999999999"/>', "spans", marks=linux),
        (f"<row>{ONE * 500}</row>{'<row/>' * 500}<row>{ONE}</row>", "<sst/>", "502 x 500"),
        ('<row><c t="s"><v>0</v></c></row>' * 500, f"<sst><si><t>{'a' * 10_000}</t></si></sst>", "bytes of text"),
        (" " * 2 * MIB, "<sst/>", "unpacks"),
    ],
    ids=["corner", "count", "no-references", "shared", "packed"],
)
def test_sheets_that_stand_for_too_much(tmp_path: Path, rows: str, strings: str, cause: str) -> None:
    assert cause in refusal(workbook(tmp_path / "a.xlsx", rows, strings))


def test_empty_columns_before_a_stray_cell_are_left_out(tmp_path: Path) -> None:
    header = '<row><c t="inlineStr"><is><t>label</t></is></c></row>'
    path = workbook(tmp_path / "a.xlsx", f'{header}<row>{ONE}<c r="ZZ2"><v>2</v></c></row>')
    assert {name: cells.to_list() for name, cells in read_grid(path, ("label",)).columns.items()} == {
        "label": ["1"],
        "": ["2"],
    }


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    "column",
    [
        pl.repeat(0, 100_000),
        pl.repeat("a" * 10_000, 500, dtype=pl.Categorical),
        pl.struct(pl.repeat(0, 100_000)).implode(),
    ],
    ids=["rows", "shared", "list"],
)
def test_parquet_that_stands_for_too_much(tmp_path: Path, column: pl.Expr) -> None:
    pl.select(label=column).write_parquet(tmp_path / "a.parquet")
    assert "memory" in refusal(tmp_path / "a.parquet")


def test_parquet_whose_footer_claims_billions_of_columns(tmp_path: Path) -> None:
    footer = b"\x15\x02\x19\xfc\xff\xff\xff\xff\x07"
    refusal(written(tmp_path / "a.parquet", b"PAR1" + footer + struct.pack("<I", len(footer)) + b"PAR1"))


def test_parquet_that_is_nested_too_deeply(tmp_path: Path) -> None:
    frame = pl.DataFrame({"a": [1], "label": [1]})
    for _ in range(64):
        frame = frame.with_columns(pl.struct("a"))
    frame.write_parquet(tmp_path / "a.parquet")
    assert "64 levels" in refusal(tmp_path / "a.parquet")


def test_all_types_of_parquet_pass(tmp_path: Path) -> None:
    values = [None, b"a", Decimal(1), datetime.date(2024, 1, 1), [], [["a"], None], [{"a": [1]}], {"a": {"b": "c"}}]
    frame = pl.DataFrame({str(place): [value, None] for place, value in enumerate(values)})
    frame = frame.with_columns(
        enum=pl.lit("a", pl.Enum(["a"])), array=pl.lit([1, 2], pl.Array(pl.Int8, 2)), __index_level_0__=1
    )
    frame.write_parquet(tmp_path / "a.parquet")
    assert column_names(tmp_path / "a.parquet") == tuple(frame.columns[:-1])
    assert pl.DataFrame(dict(read_grid(tmp_path / "a.parquet").columns)).equals(frame[:, :-1])


@pytest.mark.parametrize(("opening", "closing", "encoding"), [("[", "]", "utf-8"), ('{"a":', "}", "utf-16")])
def test_json_lines_that_are_nested_too_deeply(tmp_path: Path, opening: str, closing: str, encoding: str) -> None:
    text = f'{{"label":1}}\n{{"label":1,"a":{opening * 64}1{closing * 64}}}\n'
    assert "line 2" in refusal(written(tmp_path / "a.jsonl", text.encode(encoding)))


@pytest.mark.smoke
def test_brackets_in_texts_and_side_by_side_are_no_depth(tmp_path: Path) -> None:
    line = json.dumps({"text": '\\"[{' * 100, "lists": [[1]] * 100})
    assert column_names(written(tmp_path / "a.jsonl", line.encode())) == ("text", "lists")


@pytest.mark.usefixtures("small_limit")
def test_json_lines_that_each_have_another_key(tmp_path: Path) -> None:
    lines = b"".join(b'{"label":1,"a":{"%d":1}}\n' % number for number in range(500))
    assert "same keys" in refusal(written(tmp_path / "a.jsonl", lines))


def test_too_many_columns(tmp_path: Path) -> None:
    line = json.dumps(dict.fromkeys(range(50_001), 1))
    assert "50,001 columns" in refusal(written(tmp_path / "a.jsonl", line.encode()))


def test_a_file_that_has_changed_is_tried_again(tmp_path: Path) -> None:
    assert column_names(written(tmp_path / "a.jsonl", b'{"a":1}')) == ("a",)
    with pytest.raises(ConfigError, match=r"a\.jsonl cannot be read"):
        read_grid(written(tmp_path / "a.jsonl", b'{"a":1]'))
