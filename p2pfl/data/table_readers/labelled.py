"""Parses the files of Stata, SPSS and SAS by pyreadstat, with their value labels and their own missing values."""

import io
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import polars as pl

from p2pfl.data.changes import DataChange
from p2pfl.data.names import listed
from p2pfl.data.table_readers.declared import Declared, declared_by, labelled
from p2pfl.data.table_readers.display_formats import with_format
from p2pfl.errors import needs_package

__all__ = ["LabelledTable", "parser_of", "read_labelled"]

_PARSERS = {".dta": "dta", ".sav": "sav", ".zsav": "sav", ".sas7bdat": "sas7bdat", ".xpt": "xport"}
_TYPES = {"float": pl.Float32, "double": pl.Float64}


def parser_of(path: Path) -> str:
    """The name of pyreadstat's format for a file; empty for other files. Raises MissingPackage."""
    if parser := _PARSERS.get(Path(path.name.lower().removesuffix(".gz")).suffix, ""):
        _pyreadstat(path)
    return parser


def _pyreadstat(path: Path) -> Any:
    with needs_package(f"reading {path}", "pyreadstat>=1.3.8"):
        import pyreadstat  # noqa: PLC0415 - optional
    return pyreadstat


@dataclass(frozen=True, slots=True, eq=False)
class LabelledTable:
    """The table in a file."""

    frame: pl.DataFrame
    declared: Mapping[str, Declared]
    changes: tuple[DataChange, ...]
    """The cells that the file declares missing."""
    notes: tuple[str, ...]
    """On the columns that keep their codes although they have labels."""


def read_labelled(path: Path, content: bytes) -> LabelledTable:
    """Parse a file. A column in which each value has its own label becomes an Enum of the labels."""
    parser = parser_of(path)
    read = partial(getattr(_pyreadstat(path), f"read_{parser}"), output_format="dict", disable_datetime_conversion=True)
    table, about = read(io.BytesIO(content))
    marked = table if parser == "xport" else read(io.BytesIO(content), user_missing=True)[0]
    formats = _catalogue(path) if parser == "sas7bdat" else about.value_labels
    columns, declared, changes, notes = [], {}, [], []
    for name, cells in table.items():
        labels = formats.get(about.variable_to_label.get(name), {})
        stored = about.readstat_variable_types[name]
        if stored == "string":
            column, declared[name] = _texts(pl.Series(name, cells, pl.String), labels)
        else:
            numbers = pl.Series(name, cells, _TYPES.get(stored, pl.Int64), strict=False)
            dated = with_format(numbers, parser, about.original_variable_types.get(name) or "")
            column, declared[name] = dated or _numbers(numbers, labels)
        columns.append(column)
        count = cells.count(None) - marked[name].count(None)
        changes.append(DataChange("read_as_missing", name, count, "the file declares the value missing"))
        if names := _unused_labels(column, declared[name]):
            notes.append(f"column {name!r} keeps its codes, as not each has a label of its own; it has {listed(names)}")
    return LabelledTable(pl.DataFrame(columns), declared, tuple(changes), tuple(notes))


def _numbers(cells: pl.Series, labels: Mapping[Any, str]) -> tuple[pl.Series, Declared]:
    """Stata's and SAS's own missing values, such as .a, may have labels too. Their codes are letters."""
    of_numbers = {code: label for code, label in labels.items() if not isinstance(code, str) and math.isfinite(code)}
    named = {float(code): label.strip() for code, label in of_numbers.items() if label.strip()}
    if not named:
        return cells, Declared("numbers")
    return labelled(cells.cast(pl.String).cast(pl.Float64), named)  # 0.1 of float32 stays 0.1


def _texts(cells: pl.Series, labels: Mapping[Any, str]) -> tuple[pl.Series, Declared]:
    """SPSS and SAS can label texts. The labels replace them if each has its own."""
    codes = sorted(set(cells) - {None, ""})
    names = [labels[code].strip() for code in codes if code in labels]
    if not codes or len(set(names)) < len(codes):
        return cells, Declared("text", text_labels={code: label.strip() for code, label in labels.items()})
    column = cells.replace_strict(codes, names, default=None, return_dtype=pl.Enum(names))
    return column, declared_by(column)


def _unused_labels(cells: pl.Series, declared: Declared) -> list[str]:
    if declared.kind != "numbers" or not declared.labels:
        return []
    return [declared.labels[code] for code in cells.drop_nulls().unique().sort() if code in declared.labels]


def _catalogue(path: Path) -> Mapping[str, Mapping[Any, str]]:
    """The labels by the name of their format. SAS keeps them in a file beside the table."""
    files = [path.with_name(f"{stem}.sas7bcat") for stem in (path.name.partition(".")[0], "formats")]
    found = next(filter(Path.is_file, files), None)
    return {} if found is None else dict(_pyreadstat(path).read_sas7bcat(found, output_format="dict")[1].value_labels)
