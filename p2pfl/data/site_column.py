"""One column of a site as float64 numbers or as categories, with missing cells kept."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import code_name, names_codes, places_of, told_apart

__all__ = ["Counts", "Numbers", "SiteColumn"]

Numbers = NDArray[np.float64]
Counts = NDArray[np.int64]
_TRUTHS = {"0": "false", "1": "true"}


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
    codes: tuple[float, ...] | None = field(default=None, kw_only=True)
    """Of a labelled column: the number behind each of `values`. Arithmetic sees the codes, and texts see the labels."""
    labels: Mapping[float, str] = field(default_factory=dict, kw_only=True)
    """All labels that the file declares, by code. A column of numbers has them too, if only some numbers have one."""
    is_ordered: bool = field(default=False, kw_only=True)
    """Whether the file or frame declares the order of `values`. Otherwise they are sorted."""
    is_truth: bool = field(default=False, kw_only=True)
    """Whether this is a logical column or a condition. Its cells are 0 and 1."""
    unit: str = field(default="", kw_only=True)
    """The unit of the numbers; empty if it is unknown."""

    @property
    def apart(self) -> set[str]:
        """The keys of the values that it tells apart by their spelling alone; none if the course lists its values."""
        return set() if self.listed else told_apart(self.values or ())

    def as_codes(self) -> SiteColumn:
        """A labelled column as the numbers behind its labels. Any other column is returned as it is."""
        if self.codes is None:
            return self
        places = np.nan_to_num(self.cells, nan=len(self.codes)).astype(np.int64)
        cells = np.array([*self.codes, np.nan])[places]
        return replace(self, cells=cells, values=None, listed=(), codes=None, is_ordered=False)

    def as_categories(self) -> SiteColumn:
        """The same cells as categories, with one for each different number. It is named by its label, if it has one."""
        if self.values is not None:
            return self
        known = ~np.isnan(self.cells)
        numbers, places = np.unique(self.cells[known], return_inverse=True)
        cells = self.cells.copy()
        cells[known] = places
        if self.date:
            return SiteColumn(cells, tuple(str(np.datetime64(int(day // 1), "D")) for day in numbers))
        codes = tuple(numbers.tolist())
        values = tuple(self.labels.get(code) or code_name(code) for code in codes)
        if not self.labels:
            return SiteColumn(cells, values)
        return SiteColumn(cells, values, codes=codes, labels=self.labels, is_ordered=True)

    def named_like(self, names: Sequence[str]) -> SiteColumn:
        """The cells as categories. Those of a labelled column are named by their codes if these names are codes."""
        if self.labels and names_codes(names, self.labels):
            return replace(self.as_codes(), labels={}).as_categories()
        return self.as_categories()

    def places(self, names: Sequence[str]) -> Counts:
        """The place of each cell among these categories. Other values come after them, and missing cells last.

        Spellings that the column tells apart stay apart, unless the course lists the categories. The place of a cell
        then depends on no other row.
        """
        column = self.named_like(names)
        values = column.values or ()
        if sorted(name.lower() for name in names) == [*_TRUTHS.values()]:  # Stata and SPSS store them as numbers
            values = tuple(_TRUTHS.get(value, value) for value in values)
        found = [place if place >= 0 else len(names) for place in places_of(values, names, self.apart)]
        codes = np.nan_to_num(column.cells, nan=len(found)).astype(np.int64)
        return np.array([*found, len(names) + 1], np.int64)[codes]
