"""The base classes of the results of methods on tables, with all that commands, pages and the verdict need.

A method's result is the JSON of a subclass, which `CATALOGUE` names. Its module must not import torch. A result may
come from a peer or a file, so `__post_init__` raises ValueError for all that would make another method fail or run for
ever, such as lists that differ in length, or a tree with a cycle.
"""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import csv
import io
from collections.abc import Iterable, Sequence
from html import escape
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import require, unknown
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.tables.results.drawings import notebook_figures
from p2pfl.tables.results.origin import ORIGIN, ResultOrigin
from p2pfl.tables.results.shown import Bars, ShownResult, worded
from p2pfl.text import aligned, name_cell, one_line

if TYPE_CHECKING:
    from pandas import DataFrame

    from p2pfl.tables.variables.design import Design

__all__ = ["MethodResult", "Sheet", "TableModel", "csv_file", "data_frame"]

Sheet = tuple[Sequence[str], Iterable[Sequence[object]]]
"""The names of the columns of a table, and its rows with all digits."""


class MethodResult(Struct, kw_only=True, dict=True):
    """The result of a method on tables."""

    @property
    def origin(self) -> ResultOrigin | None:
        """The subset, sites and data versions behind an answer of standing sites; None for any other result."""
        return vars(self).get(ORIGIN)

    def with_origin(self, origin: ResultOrigin | None) -> Self:
        """Set `origin`, which is no field, as no method knows it."""
        vars(self)[ORIGIN] = origin
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return (*super().__reduce__(), vars(self))

    def shown_with_origin(self) -> ShownResult:
        """`shown`, with notes on `origin`."""
        return self.shown() if self.origin is None else self.origin.noted_in(self.shown())

    def shown(self) -> ShownResult:
        """The tables and pictures for the terminal, the report and the page."""
        raise NotImplementedError

    def sheets(self) -> dict[str, Sheet]:
        """The tables for files and data frames, by constant names. The main one is first."""
        return {}

    def files(self) -> dict[str, bytes]:
        """Files for the run folder and for `p2pfl export`. Their names are constants, never a part of the result."""
        return {f"{name}.csv": csv_file(*sheet) for name, sheet in self.sheets().items()}

    def frame(self, name: str = "") -> DataFrame:
        """One of the `sheets` as a pandas frame; by default the main one. Raises ConfigError."""
        require(bool(sheets := self.sheets()), "this result has no table; print it, or read its fields")
        if name and name not in sheets:
            raise unknown("name", name, sheets)
        columns, rows = sheets[name or next(iter(sheets))]
        return data_frame(rows, columns)

    @property
    def table(self) -> DataFrame:
        """The main sheet, with its first column as the index."""
        return (frame := self.frame()).set_index(frame.columns[0])

    def _blocks(self) -> list[str | TextTable]:
        shown = self.shown_with_origin()
        bars = (each for each in shown.pictures if isinstance(each, Bars))
        amounts = (TextTable(b.title, ["", "value"], [[k, worded(v)] for k, v in b.amounts.items()]) for b in bars)
        return [shown.sentence, *(f"note: {note}" for note in shown.notes), *shown.tables, *amounts, shown.legend]

    def __str__(self) -> str:
        return "\n\n".join(map(_as_text, self._blocks())).rstrip()

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        printer.text(str(self))

    def _repr_html_(self) -> str:
        """What a notebook shows. The classes keep it from reading text between dollar signs as a formula."""
        content = "".join(map(_as_html, self._blocks())) + notebook_figures(self.shown())
        return f'<div class="tex2jax_ignore mathjax_ignore">{content}</div>'


class TableModel(MethodResult, kw_only=True):
    """A result that predicts. A subclass has the field `design`."""

    predicts: ClassVar[Literal["label", "risk", "cluster"]] = "label"
    if TYPE_CHECKING:
        design: Design
    quality: Quality | None = None
    """The metrics over all sites, from a last sum of `quality_totals`: on the rows that are `held_out`, or on all."""

    def scores(self, table: SiteTable) -> Numbers:
        """The outputs for the rows of a table, which needs only the features. NaN: a row has no prediction.

        For classes they are logits, (rows, classes). Otherwise there is one number for each row: the prediction in the
        units of the label, the logarithm of the relative risk, or the number of the cluster.
        """
        raise NotImplementedError

    def held_out(self, table: SiteTable) -> NDArray[np.bool_] | None:
        """The rows of a site's table that the training has left out; None if the method learns from all rows."""
        return None


def _as_text(block: str | TextTable) -> str:
    if isinstance(block, str):
        return one_line(block)
    return "\n".join([one_line(block.title), *aligned([block.columns, *block.rows])])


def _as_html(block: str | TextTable) -> str:
    if isinstance(block, str):
        return f"<p>{escape(block)}</p>"
    head = "".join(f"<th>{escape(name)}</th>" for name in block.columns)
    body = "".join(f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>" for row in block.rows)
    return f"<table><caption>{escape(block.title)}</caption><tr>{head}</tr>{body}</table>"


def data_frame(rows: Iterable[object], columns: Sequence[str] | None = None) -> DataFrame:
    """A pandas frame of these rows."""
    from pandas import DataFrame  # noqa: PLC0415 - slow to load

    return DataFrame([*rows], columns=columns)


def csv_file(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> bytes:
    """The content of a CSV file in which text stays text for a spreadsheet. Numbers keep all their digits."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(map(name_cell, row) for row in (columns, *rows))
    return text.getvalue().encode()
