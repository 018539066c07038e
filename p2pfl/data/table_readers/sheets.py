"""Reads the parts of an Excel sheet that its texts do not show: small numbers, durations and merged cells."""

import io
import re
import zipfile
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Literal
from xml.etree import ElementTree

import numpy as np
import numpy.typing as npt
import polars as pl

if TYPE_CHECKING:
    from fastexcel import ExcelReader, ExcelSheet

__all__ = ["DURATION", "as_seconds", "unmerged", "with_numbers"]

_Cells = tuple[pl.DataFrame, dict[int, pl.Series]]
DURATION = r"^(1899-12|1900-\d\d|1904-01)-\d\d "
"""fastexcel writes a duration as a date after the workbook's day 0."""
_MERGED = re.compile(rb"<(?:\w+:)?mergeCell\s+ref=.([A-Z]{1,3})(\d{1,7}):[A-Z]{1,3}(\d{1,7})\b")


def with_numbers(book: ExcelReader, sheet: str, texts: pl.DataFrame) -> _Cells:
    """The cells of a sheet, and by the place of a column, which of them it stores as numbers.

    fastexcel writes a number with at most nine decimals. So small numbers are read again, with all their digits.
    Durations and times of day become seconds.
    """

    @cache
    def read_as(kind: Literal["boolean", "float", "duration"]) -> pl.DataFrame:
        return book.load_sheet(sheet, header_row=None, skip_rows=0, dtypes=kind).to_polars()

    columns, stored = texts.get_columns(), {}
    for place, column in enumerate(columns):
        if not column.count():
            continue
        if column.str.contains(r"\d\.|^-?0$").any():
            not_zero = read_as("boolean")[:, place]  # None for texts and dates
            stored[place] = not_zero.is_not_null() & ~column.is_in(["true", "false"])
            if (small := not_zero & column.str.contains(r"^-?0(\.000\d*)?$")).any():
                floats = read_as("float")[:, place].cast(pl.String)
                columns[place] = floats.zip_with(small.fill_null(value=False), column)
        if 0 < column.str.contains(DURATION).sum() == column.str.contains(r"^\d{4}-").sum():
            seconds = read_as("duration")[:, place].dt.total_milliseconds() / 1000
            stored[place] = seconds.is_not_null() | stored.get(place, False)
            columns[place] = seconds.cast(pl.String).fill_null(columns[place])
    return pl.DataFrame(columns), stored


def as_seconds(days: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """The durations behind dates that match DURATION, which are given as days since 1970."""
    of_mac, march, zero = np.array(["1904-01-01", "1900-03-01", "1899-12-31"], "datetime64[D]").astype(float)
    origins = np.select([days >= of_mac, days >= march], [of_mac, zero - 1], zero)  # Excel counts a 29 February 1900
    return np.asarray(np.round((days - origins) * 86_400, 3))


def unmerged(content: bytes, sheet: ExcelSheet, cells: _Cells, above: int) -> _Cells:
    """The result of `with_numbers`, with the value of a cell that is merged over rows in each of them.

    `above`: the rows before the table's first, whose cells fill no others.
    """
    (frame, stored), ranges = cells, dict[int, list[tuple[int, int]]]()
    for letters, first, last in _MERGED.findall(_sheet_xml(content, sheet.name)):
        if above < int(first) < (end := min(int(last), len(frame))):
            number = sum((letter - ord("@")) * 26**power for power, letter in enumerate(reversed(letters)))
            ranges.setdefault(number - 1, []).append((int(first), end))
    columns, stored = frame.get_columns(), dict(stored)
    for place, column in enumerate(sheet.selected_columns):
        if column.absolute_index in ranges:
            rows = _sources(np.array(ranges[column.absolute_index]), len(frame))
            columns[place] = columns[place].gather(rows)
            stored |= {place: stored[place].gather(rows)} if place in stored else {}
    return pl.DataFrame(columns), stored


def _sources(ranges: npt.NDArray[np.int64], rows: int) -> npt.NDArray[np.int64]:
    """The row that has the value of each row. `ranges`: the first and last line of each merged cell, from 1."""
    begun, ended = (np.bincount(ends, minlength=rows + 1)[:rows].cumsum() for ends in ranges.T)
    return np.maximum.accumulate(np.where(begun > ended, 0, np.arange(rows)))


def _sheet_xml(content: bytes, sheet: str) -> bytes:
    """The XML of a sheet; empty for a workbook in another format, such as .xls."""
    with suppress(zipfile.BadZipFile, KeyError, ElementTree.ParseError), zipfile.ZipFile(io.BytesIO(content)) as book:
        sheets = ElementTree.fromstring(book.read("xl/workbook.xml")).iterfind(".//{*}sheet")
        ids = {each.get("name"): value for each in sheets for key, value in each.items() if key.endswith("}id")}
        links = ElementTree.fromstring(book.read("xl/_rels/workbook.xml.rels"))
        target = {each.get("Id"): each.get("Target", "") for each in links}[ids[sheet]]
        return book.read(target[1:] if target.startswith("/") else f"xl/{target}")
    return b""
