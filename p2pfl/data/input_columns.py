"""Describes the columns that a site's expressions read, for sites to compare; see input_comparison.py.

A description follows only from values that `min_rows` persons share. It never tells whether a rarer one occurs.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from p2pfl.data.column_uses import ColumnUse
from p2pfl.data.names import code_name, is_odd_truth, listed
from p2pfl.data.persons import persons_by_code
from p2pfl.data.site_column import SiteColumn

__all__ = ["ExpressionInputs", "InputColumn"]

_MAX_VALUES, _MAX_SOUGHT = 8, 200
_FLAGS = (-1.0, 0.0, 1.0, 2.0)
_Text = Annotated[str, Meta(max_length=20_000)]
_Texts = Annotated[tuple[_Text, ...], Meta(max_length=_MAX_SOUGHT)]


@dataclass(frozen=True, slots=True)
class InputColumn:
    """One column that expressions read, as far as its site may tell."""

    name: _Text
    kind: Literal["", "numbers", "codes", "texts"] = ""
    """`codes`: those of a labelled column. Empty if too few persons have a value."""
    sought: _Texts = ()
    """The constants that the expressions look for in it."""
    found: _Texts = ()
    """Those of them that enough persons have."""
    values: _Texts = ()
    """The texts that enough persons have, if a constant is sought and they are few. Of numbers: those of a flag."""
    codes: Annotated[tuple[tuple[_Text, float], ...], Meta(max_length=_MAX_SOUGHT)] = ()
    """The code behind each label that enough persons have, if the expressions use the codes."""
    unit: _Text = ""
    has_odd_truths: bool = False
    """Whether enough persons have a label for yes or no whose code is not 1 or 0."""
    is_listed: bool = False
    """Whether data.categories lists its values, and so says that they mean different things."""

    @property
    def has_numbers(self) -> bool:
        """Whether the expressions get numbers from it, and not texts or labels."""
        return self.kind in ("numbers", "codes")

    @property
    def named(self) -> tuple[str, ...]:
        """All values of the column that this description tells."""
        found = (text.strip("'\"") for text in self.found)
        return tuple(dict.fromkeys((*self.values, *found, *(label for label, _ in self.codes))))


@dataclass(frozen=True, slots=True, eq=False)
class ExpressionInputs:
    """The columns of a table that data.derive and data.where read, with all rows, also those outside the subset."""

    columns: Mapping[str, SiteColumn]
    uses: Mapping[str, ColumnUse]
    persons: NDArray[Any] | None
    equal: Callable[[SiteColumn, str | float], NDArray[np.bool_]]
    """Gives the rows in which an expression finds a constant."""

    def described(self, min_rows: int) -> tuple[InputColumn, ...]:
        """The columns as a site with this limit may tell them."""
        return tuple(self._described(name, max(1, min_rows)) for name in self.columns)

    def own_notes(self) -> tuple[str, ...]:
        """Notes for the site's own user on the constants that no row has. They may tell anything."""
        notes = []
        for column in self.described(1):
            lacking = [text for text in column.sought if text not in column.found]
            if lacking:
                looks = f"an expression looks for {', '.join(lacking[:_MAX_VALUES])} in column {column.name!r}"
                has = f", as it has {listed(column.values)}" * bool(column.values and not column.has_numbers)
                notes.append(f"{looks}, which no row of this table has; check the spelling{has}")
        return tuple(notes)

    def _described(self, name: str, least: int) -> InputColumn:
        column, use = self.columns[name], self.uses[name]
        sought = {_spelt(constant): constant for constant in use.sought[:_MAX_SOUGHT]}
        told = InputColumn(name, sought=tuple(sought), is_listed=bool(use.listed))
        if self._persons(~np.isnan(column.cells)) < least:
            return told
        found = tuple(text for text, constant in sought.items() if self._persons(self.equal(column, constant)) >= least)
        told = replace(told, found=found, unit=column.unit if use.has_numbers else "")
        if column.values is None and not column.labels:
            return replace(told, kind="numbers", values=() if use.kind == "any" else self._flags(column, least))
        common = self._common(column.as_categories(), least)
        odd = (is_odd_truth(label, code) for code, label in column.labels.items() if label in common)
        told = replace(told, has_odd_truths=any(odd))
        if column.labels and use.has_numbers:
            codes = tuple((label, code) for code, label in column.labels.items() if label in common)[:_MAX_SOUGHT]
            return replace(told, kind="codes", codes=codes, values=self._flags(column.as_codes(), least))
        values = tuple(common) if sought and len(common) <= _MAX_VALUES else ()
        return replace(told, kind="texts", values=values)

    def _persons(self, rows: NDArray[np.bool_]) -> int:
        return int(rows.sum()) if self.persons is None else len(np.unique(self.persons[rows]))

    def _common(self, column: SiteColumn, least: int) -> list[str]:
        values = column.values or ()
        counts = persons_by_code(np.nan_to_num(column.cells, nan=-1).astype(np.int64), len(values), self.persons)
        return sorted(value for value, count in zip(values, counts, strict=True) if count >= least)

    def _flags(self, column: SiteColumn, least: int) -> tuple[str, ...]:
        """The numbers of a column that has little else than those from -1 to 2."""
        if self._persons(~np.isnan(column.cells) & ~np.isin(column.cells, _FLAGS)) >= least:
            return ()
        return tuple(code_name(flag) for flag in _FLAGS if self._persons(column.cells == flag) >= least)


def _spelt(constant: str | float) -> str:
    return repr(constant) if isinstance(constant, str) else code_name(constant)
