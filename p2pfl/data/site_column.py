"""One column of a site as float64 numbers or as categories, with missing cells kept."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import places_of

__all__ = ["Counts", "Numbers", "SiteColumn"]

Numbers = NDArray[np.float64]
Counts = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class SiteColumn:
    """The cells of one column."""

    cells: Numbers
    """The numbers, or the places of categories in `values`. NaN: missing."""
    values: tuple[str, ...] | None = None
    """The names of the categories; None for a column of numbers."""
    listed: tuple[str, ...] = ()
    """The categories that the course lists, which are no secret."""
    date: bool = False
    """Whether the numbers are days since 1970."""

    def as_categories(self) -> SiteColumn:
        """The same cells as categories, with one for each different number."""
        if self.values is not None:
            return self
        known = ~np.isnan(self.cells)
        numbers, places = np.unique(self.cells[known], return_inverse=True)
        cells = self.cells.copy()
        cells[known] = places
        if self.date:
            return SiteColumn(cells, tuple(str(np.datetime64(int(day // 1), "D")) for day in numbers))
        return SiteColumn(cells, tuple(repr(number + 0.0).removesuffix(".0") for number in numbers.tolist()))

    def places(self, names: Sequence[str]) -> Counts:
        """The place of each cell among these categories. Other values come after them, and missing cells last."""
        column = self.as_categories()
        found = [place if place >= 0 else len(names) for place in places_of(column.values or (), names)]
        codes = np.nan_to_num(column.cells, nan=len(found)).astype(np.int64)
        return np.array([*found, len(names) + 1], np.int64)[codes]
