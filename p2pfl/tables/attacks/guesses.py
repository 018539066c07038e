"""An attacker's guesses at single rows of tables, and their check against the true rows."""

import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache, reduce
from itertools import pairwise
from operator import and_
from typing import NamedTuple

import numpy as np

from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.tables.regression.estimates import Term
from p2pfl.tables.variables.design import Design, Feature

__all__ = ["Guess", "Span", "alone", "checked", "near", "row_of", "spans_of"]

_LARGEST = sys.float_info.max  # a missing cell counts as infinite


class Span(NamedTuple):
    """The cells of a column above `low`, and up to `high`. For categories, these are places in `values`."""

    column: str
    values: tuple[str, ...] | None
    low: float
    high: float

    def __str__(self) -> str:
        if self.values is not None:
            inside = (name for at, name in enumerate((*self.values, "other")) if self.low < at <= self.high)
            found = [*inside, *["missing"] * (self.high > _LARGEST)]
        else:
            ends = (f"{end:.4g}" if abs(end) < _LARGEST else "..." for end in (self.low, self.high))
            found = [" to ".join(dict.fromkeys(ends))] * (self.low < _LARGEST) + ["missing"] * (self.high > _LARGEST)
        return f"{self.column}: {' or '.join(found)}"


class Guess(NamedTuple):
    """The claim that exactly one row lies in all these spans."""

    spans: tuple[Span, ...]
    is_whole: bool
    """Whether it has the value or the bin of every column that the method uses."""


def spans_of(column: Feature, cuts: Iterable[float] = ()) -> list[Span]:
    """A span for each category and for other values, or for each bin of numbers; and then one for missing cells."""
    values = None if column.values is None else tuple(column.values)
    edges = -math.inf, *(cuts if values is None else range(len(values))), _LARGEST, math.inf
    return [Span(column.name, values, *ends) for ends in pairwise(map(float, edges))]


def near(column: Feature, value: float, tolerance: float) -> Span:
    """The span of a category, or that of the numbers within `tolerance` of a value."""
    if column.values is not None:
        return spans_of(column)[int(value)]
    return Span(column.name, None, float(value - tolerance), float(value + tolerance))


def row_of(design: Design, terms: Sequence[Term], x: Numbers, tolerance: float, *, unflagged: int) -> list[Span]:
    """The spans of a row with these values of terms, within so many of their scales.

    `unflagged`: the place of the category of a column without a raised flag.
    """
    found = {at: near(each, unflagged, 0) for at, each in enumerate(design.features) if each.values is not None}
    for term, value in zip(terms, x.tolist(), strict=True):
        if term.kind == "number" or (term.kind == "flag" and value > 0.5):
            cell = term.value if term.kind == "flag" else value
            found[term.feature] = near(design.features[term.feature], cell, tolerance * term.scale)
    return [found[at] for at in sorted(found)]


def alone(
    counts: Numbers | Counts, axes: Sequence[Sequence[Span]], one: int = 1, *, whole: bool = False
) -> Iterator[Guess]:
    """A guess for each cell of a table of counts that has `one` row. An empty axis stands for all rows."""
    axes = [axis for axis in axes if axis]
    for place in np.argwhere(np.rint(counts).reshape([*map(len, axes)]) == one).tolist():
        yield Guess(tuple(axis[at] for axis, at in zip(axes, place, strict=True)), whole)


def checked(guesses: Iterable[Guess], tables: Sequence[SiteTable]) -> Iterator[tuple[int, Guess]]:
    """Each guess that fits exactly one row of all tables, with the number of that row."""

    @lru_cache(maxsize=1024)
    def cells(column: str, values: tuple[str, ...] | None) -> Numbers:
        design = Design(features=[Feature(name=column, values=None if values is None else [*values])])
        found: Numbers = np.concatenate([design.cells(table)[0] for table in tables])
        return np.nan_to_num(found, nan=math.inf)

    @lru_cache(maxsize=8192)
    def rows(span: Span) -> int:
        """One bit for each row."""
        own = cells(span.column, span.values)
        return int.from_bytes(np.packbits((own > span.low) & (own <= span.high), bitorder="little"), "little")

    for guess in guesses:
        if (fitting := reduce(and_, map(rows, guess.spans))).bit_count() == 1:
            yield fitting.bit_length() - 1, guess
