"""Writes one pandas frame in every format, with as much of its types as the format can declare."""

import datetime
import zipfile
from pathlib import Path

import pandas as pd
import polars as pl
import pyreadstat
import pytest

from p2pfl.data.table_readers.cells import Grid, frame_grid, read_grid

FORMATS = ("csv", "xlsx", "parquet", "dta", "sav", "pandas", "polars")
_RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_DAY = datetime.timedelta(1)


def grid_in(kind: str, frame: pd.DataFrame, folder: Path) -> Grid:
    """The cells that p2pfl reads from the frame in one of the FORMATS."""
    path = folder / f"table.{kind}"
    if kind == "pandas":
        return frame_grid(path, frame)
    if kind == "polars":
        levels = {name: pl.Enum(list(frame[name].cat.categories)) for name in frame.select_dtypes("category")}
        return frame_grid(path, pl.from_pandas(frame).cast(levels))
    if kind == "parquet":
        pytest.importorskip("pyarrow")
        frame.to_parquet(path)
    elif kind == "csv":
        _in_seconds(frame).to_csv(path, index=False)
    elif kind == "xlsx":
        _write_excel(frame, path)
    else:
        _write_labelled(frame, path)
    return read_grid(path)


def _in_seconds(frame: pd.DataFrame) -> pd.DataFrame:
    return frame.assign(**{name: frame[name].dt.total_seconds() for name in frame.select_dtypes("timedelta")})


def _write_labelled(frame: pd.DataFrame, path: Path) -> None:
    """Categories get codes from 1, truth values become 0 and 1, and dates get unusual formats."""
    labels = {name: dict(enumerate(frame[name].cat.categories, 1)) for name in frame.select_dtypes("category")}
    coded = _in_seconds(frame).assign(**{name: (frame[name].cat.codes + 1).replace(0, float("nan")) for name in labels})
    coded = coded.astype(dict.fromkeys(frame.select_dtypes("bool"), "int32"))
    dates = list(frame.select_dtypes("datetime"))
    if path.suffix == ".dta":  # pyreadstat writes no float32
        coded.to_stata(path, write_index=False, value_labels=labels, convert_dates=dict.fromkeys(dates, "td"))
        path.write_bytes(path.read_bytes().replace(b"%td" + bytes(10), b"%tdnn/dd/CCYY"))
        return
    coded = coded.assign(**{name: frame[name].astype(str).astype(float) for name in frame.select_dtypes("float32")})
    shown = dict.fromkeys(dates, "MOYR8") | dict.fromkeys(frame.select_dtypes("timedelta"), "TIME8")
    pyreadstat.write_sav(coded, path, variable_value_labels=labels, variable_format=shown)


def _excel_cell(value: object) -> str:
    if pd.isna(value):
        return "<c/>"
    if isinstance(value, str):
        return f'<c t="inlineStr"><is><t>{value}</t></is></c>'
    if isinstance(value, datetime.datetime):
        return f'<c s="1"><v>{(value - pd.Timestamp("1899-12-30")) / _DAY}</v></c>'
    if isinstance(value, datetime.timedelta):
        return f'<c s="2"><v>{value / _DAY}</v></c>'
    return f'<c t="b"><v>{int(value)}</v></c>' if isinstance(value, bool) else f"<c><v>{value}</v></c>"


def _write_excel(frame: pd.DataFrame, path: Path) -> None:
    frame = frame.assign(**{name: frame[name].astype(str).astype(float) for name in frame.select_dtypes("float32")})
    rows = [list(frame), *frame.astype(object).to_numpy().tolist()]
    cells = "".join(f"<row>{''.join(map(_excel_cell, row))}</row>" for row in rows)
    link = f'<Relationships><Relationship Id="one" Type="{_RELATIONS}/%s" Target="%s"/></Relationships>'
    sheets = '<sheets><sheet name="data" r:id="one"/></sheets>'
    styles = '<cellXfs><xf numFmtId="0"/><xf numFmtId="14"/><xf numFmtId="46"/></cellXfs>'
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("_rels/.rels", link % ("officeDocument", "xl/workbook.xml"))
        book.writestr("xl/_rels/workbook.xml.rels", link % ("worksheet", "/xl/sheet.xml"))
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{_RELATIONS}">{sheets}</workbook>')
        book.writestr("xl/styles.xml", f"<styleSheet>{styles}</styleSheet>")
        book.writestr("xl/sheet.xml", f"<worksheet><sheetData>{cells}</sheetData></worksheet>")
