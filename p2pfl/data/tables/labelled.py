"""Parses the files of Stata, SPSS and SAS by pyreadstat, with their value labels and their own missing values."""

from __future__ import annotations

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import polars as pl

from p2pfl.data.changes import DataChange
from p2pfl.data.names import listed
from p2pfl.errors import needs_package

__all__ = ["parser_of", "read_labelled"]

_PARSERS = {".dta": "dta", ".sav": "sav", ".zsav": "sav", ".sas7bdat": "sas7bdat", ".xpt": "xport"}


def parser_of(path: Path) -> str:
    """The name of pyreadstat's format for a file; empty for other files. Raises MissingPackage."""
    if parser := _PARSERS.get(Path(path.name.lower().removesuffix(".gz")).suffix, ""):
        _pyreadstat(path)
    return parser


def _pyreadstat(path: Path) -> Any:
    with needs_package(f"reading {path}", "pyreadstat>=1.3.8"):
        import pyreadstat  # noqa: PLC0415 - optional
    return pyreadstat


def read_labelled(path: Path, content: bytes) -> tuple[pl.DataFrame, tuple[DataChange, ...], tuple[str, ...]]:
    """The table in a file, the cells that it declares missing, and notes on labels that are not used.

    A column in which each value has its own label becomes an Enum of the labels, in the order of their codes.
    """
    read = getattr(_pyreadstat(path), f"read_{(parser := parser_of(path))}")
    table, about = read(io.BytesIO(content), output_format="dict")
    marked = table if parser == "xport" else read(io.BytesIO(content), output_format="dict", user_missing=True)[0]
    formats = _catalogue(path) if parser == "sas7bdat" else about.value_labels
    columns, changes, notes = [], [], []
    for name, cells in table.items():
        column, labels = pl.Series(name, cells, strict=False), formats.get(about.variable_to_label.get(name), {})
        count = cells.count(None) - marked[name].count(None)
        changes.append(DataChange("read_as_missing", name, count, "the file declares the value missing"))
        values = sorted(set(cells) - {None, ""})
        names = [labels[value] for value in values if value in labels]
        if values and len(set(names)) == len(values):
            column = pl.Series(name, [labels.get(cell) for cell in cells], pl.Enum(names))
        elif names:
            notes.append(f"column {name!r} keeps its codes, as not each has a label of its own; it has {listed(names)}")
        columns.append(column.to_physical() / 1e9 if column.dtype == pl.Time else column)
    return pl.DataFrame(columns), tuple(changes), tuple(notes)


def _catalogue(path: Path) -> Mapping[str, Mapping[Any, str]]:
    """The labels by the name of their format. SAS keeps them in a file beside the table."""
    files = [path.with_name(f"{stem}.sas7bcat") for stem in (path.name.partition(".")[0], "formats")]
    found = next(filter(Path.is_file, files), None)
    return {} if found is None else dict(_pyreadstat(path).read_sas7bcat(found, output_format="dict")[1].value_labels)
