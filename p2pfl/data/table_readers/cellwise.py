"""Reads a column for a course with noise. Each value follows from its own cell and from public settings alone.

Otherwise one person could change what all other rows add, and epsilon would be false. So the course says whether a
column has numbers or texts, and a cell that does not fit is missing. Notes may depend on all cells: they stay here.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np
import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.column_uses import ColumnUse
from p2pfl.data.names import code_name, in_order, is_number, listed, names_codes, places_of, value_key
from p2pfl.data.site_column import Numbers, SiteColumn
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.dates import NO_DATES, lone_days
from p2pfl.data.table_readers.declared import GUESSED, Declared
from p2pfl.data.table_readers.numerals import lone_numbers
from p2pfl.data.table_readers.sheets import DURATION, as_seconds
from p2pfl.text import name_key

__all__ = ["LoneCells", "read_cellwise", "use_of"]

_MISSING = ("?", "na", "n/a", "nan", "null")
_TRUTHS = {"true": 1.0, "yes": 1.0, "false": 0.0, "no": 0.0}
_COMMA_MARKS = {";": ",", ",": "."}  # the decimal mark of a cell such as 1,250, by the separator of its file
_BINARY = ("0", "1")
_GREATEST = 3.4e38  # a little below that of float32
_EXACT = 2**53
_MANY = 10  # cells


@dataclass(frozen=True, slots=True, eq=False)
class LoneCells:
    """A column whose cells were read one by one."""

    column: SiteColumn
    notes: tuple[str, ...] = ()
    are_dates: bool = False
    """Whether the course or most cells make them dates. No value depends on it."""


@dataclass(frozen=True, slots=True, eq=False)
class _Written:
    """The cells of a column as texts, with the codes of a labelled one."""

    texts: pl.Series
    stored: pl.Series | None
    declared: Declared


def read_cellwise(grid: Grid, name: str, use: ColumnUse, spec: DataSpec) -> LoneCells:
    """Read a column as the course uses it. No cell can make this fail."""
    raw, declared = grid.columns[name], grid.declared.get(name, GUESSED)
    is_plain = (raw.dtype == pl.Float64 or raw.dtype.is_integer()) and not spec.missing_values and not use.listed
    if is_plain and use.kind in ("number", "quantity"):  # a quick way for numbers that the file stores as such
        cells = raw.cast(pl.Float64).fill_null(np.nan).to_numpy()
        if not (np.abs(cells) > _GREATEST).any():
            return LoneCells(SiteColumn(cells, labels=declared.codebook or declared.labels))
    written = _written(grid, name, use, spec)
    # The categories of a labelled column can be told from its codes, but other categories must keep their spelling.
    if use.has_numbers and (not use.listed or written.declared.labels):
        return _quantities(name, written, use, spec, grid.separator)
    if use.kind == "any" and use.is_joined and not written.declared.labels:
        numbers = _quantities(name, written, use, spec, grid.separator).column.cells
        spelt = pl.Series(numbers, nan_to_null=True).cast(pl.String)  # so that 1.50 equals 1,5
        written = replace(written, texts=spelt.fill_null(written.texts))
    return _categories(name, written, use)


def use_of(grid: Grid, name: str, spec: DataSpec) -> ColumnUse:
    """The use of a column by the course, or else by the site that has described the data."""
    use = (spec.cell_uses or {}).get(name_key(name))
    if use is not None:
        is_open_label = spec.is_apart and name == spec.label and use.kind == "text" and not use.listed
        return _label_use(grid, name, spec, use) if is_open_label and not spec.takes_unlisted_values else use
    if name and name in (spec.person, spec.group):
        return ColumnUse("text")
    if isinstance(spec, SiteSpec) and name in spec.categorical:
        return ColumnUse("text" if spec.categorical[name] else "quantity")
    return _unlisted_use(grid, name, spec)


def _label_use(grid: Grid, name: str, spec: DataSpec, use: ColumnUse) -> ColumnUse:
    """Unlisted classes are 0 and 1. The cells decide only whether that fits; if not, the course will be refused."""
    places = read_cellwise(grid, name, use, spec).column.places(_BINARY)
    zeros, ones, others, _ = np.bincount(places, minlength=4)
    fits = zeros and ones and others < min(_MANY, len(places) / _MANY)
    return replace(use, texts=_BINARY, listed=_BINARY) if fits else use


def _unlisted_use(grid: Grid, name: str, spec: DataSpec) -> ColumnUse:
    """The use of a column of which the course says nothing. It has numbers, unless many cells and most are texts."""
    use = ColumnUse("quantity")
    if (declared := grid.declared.get(name, GUESSED)).is_computed:  # an expression or a dictionary has said it
        return ColumnUse("text") if declared.kind == "categories" else use
    written = _written(grid, name, use, spec)
    if labels := written.declared.labels:
        named = written.texts.cast(pl.Float64).is_in(list(labels)).sum()
        return ColumnUse("text") if _are_most(int(named), written.texts) else use
    has_names = written.declared.is_truth and written.declared.kind == "categories"
    has_names |= grid.columns[name].dtype in (pl.Enum, pl.Categorical)
    words = int(written.texts.str.to_lowercase().is_in(list(_TRUTHS)).sum())
    numbers = np.isfinite(_quantities(name, written, use, spec, grid.separator).column.cells).sum() - words
    return ColumnUse("text") if has_names or _are_most(written.texts.count() - int(numbers), written.texts) else use


def _are_most(count: int, texts: pl.Series) -> bool:
    return 2 * count > texts.count() and count >= min(_MANY, len(texts) / 2)


def _written(grid: Grid, name: str, use: ColumnUse, spec: DataSpec) -> _Written:
    raw, declared = grid.columns[name], grid.declared.get(name, GUESSED)
    if raw.dtype.is_nested() or raw.dtype in (pl.Binary, pl.Object):
        raw = pl.Series(name, dtype=pl.String).extend_constant(None, len(raw))
    if declared.labels:  # a file shows codes or labels, depending on whether each cell has a label
        raw = declared.as_numbers(raw)[0]
        declared = replace(declared, labels=declared.codebook or declared.labels)
    stored = raw.is_not_null() if raw.dtype.is_numeric() else grid.stored.get(name)
    if raw.dtype.is_numeric() and not spec.missing_values:  # no usual text for a missing value is a number
        return _Written(raw.fill_nan(None).cast(pl.String), stored, declared)
    texts = raw.cast(pl.String).str.replace(r'^="([^"]*)"$', "$1").str.strip_chars()
    if declared.text_labels:
        texts = texts.replace(dict(declared.text_labels))
    words = [""] if declared.is_computed else _missing_texts(use, spec, declared)
    is_missing = texts.str.to_lowercase().str.replace(r"^([+-]?[0-9]+)[.,]0*$", "$1").is_in(words)
    return _Written(texts.set(is_missing.fill_null(value=False), None), stored, declared)


def _missing_texts(use: ColumnUse, spec: DataSpec, declared: Declared) -> list[str]:
    usual = [*_MISSING]
    if use.kind != "text" and not use.listed:
        usual += NO_DATES
    if use.kind != "text" or use.listed:  # otherwise a level, as in None, Mild, Severe
        usual.append("none")
    words = declared.with_counterparts(spec.missing_values) if spec.missing_values else usual
    return ["", *{class_name(word.strip()).lower() for word in words} - {name.lower() for name in use.listed}]


def _quantities(name: str, written: _Written, use: ColumnUse, spec: DataSpec, separator: str) -> LoneCells:
    texts, declared = written.texts, written.declared
    comma = spec.decimal or _COMMA_MARKS.get(separator, "")
    read = lone_numbers(texts, written.stored, spec.decimal or ".", comma)
    rest = texts.set(pl.Series(~np.isnan(read.numbers)), None)
    numbers, days, lacks_order = read.numbers, np.full(len(texts), np.nan), False
    if rest.count():
        truths = rest.str.to_lowercase().replace_strict(_TRUTHS, default=None, return_dtype=pl.Float64)
        numbers = np.where(np.isnan(numbers), truths.fill_null(np.nan).to_numpy(), numbers)
        days, lacks_order = lone_days(rest, spec.dates.replace("categories", ""))
        if not separator and declared.kind == "":  # Excel leaves its durations as dates if the column has a real date
            is_duration = rest.str.contains(DURATION).fill_null(value=False).to_numpy()
            numbers = np.where(is_duration, as_seconds(days), numbers)
            days = np.where(is_duration, np.nan, days)
    dated = int(np.isfinite(days).sum())
    cells = {"number": numbers, "date": days}.get(use.kind, np.where(np.isnan(numbers), days, numbers))
    notes = _misfit_notes(name, texts, cells, "dates" if use.kind == "date" else "numbers")
    if read.is_doubtful:
        notes.append(f"column {name!r} has cells like 1,250 or 1.250, which need data.decimal in a course with noise")
    if lacks_order:
        notes.append(f"column {name!r} has cells like 01/02/2024, which need data.dates in a course with noise")
    if read.units:
        notes.append(f"column {name!r} is read without its unit, {listed(read.units)}; all cells must have the same")
    if use.kind == "quantity" and 0 < dated < np.isfinite(cells).sum():
        notes.append(f"column {name!r} has both numbers and dates, which count as days since 1970; correct them")
    column = SiteColumn(cells, labels=declared.labels)
    return LoneCells(column, tuple(notes), are_dates=use.kind == "date" or _are_most(dated, texts))


def _misfit_notes(name: str, texts: pl.Series, cells: Numbers, wanted: str) -> list[str]:
    odd = texts.filter(np.isnan(cells)).drop_nulls()
    if not len(odd):
        return []
    examples = listed([text[:40] for text in odd.unique(maintain_order=True).head(3)])
    return [
        f"column {name!r} has {examples} where the course takes {wanted}; with noise, such cells count as missing, "
        f"here {len(odd):,} of {len(texts):,}"
    ]


def _categories(name: str, written: _Written, use: ColumnUse) -> LoneCells:
    texts, labels = written.texts, written.declared.labels
    if written.stored is not None:  # a number is spelt alike whether its column has whole numbers or fractions
        numbers = texts.set(~written.stored.fill_null(value=False), None).cast(pl.Float64, strict=False)
        texts = numbers.set((numbers.abs() >= _EXACT).fill_null(value=False), None).cast(pl.String).fill_null(texts)
    cells = texts.unique().drop_nulls().to_list()
    names = [class_name(cell) for cell in cells]
    if labels and not names_codes(use.texts, labels):
        names = [labels.get(float(name), name) if is_number(name) else name for name in names]
    names = _as_public(names, use, is_truth=written.declared.is_truth)
    values = tuple(in_order({*names}))
    places = {value: float(place) for place, value in enumerate(values)}
    found = np.full(len(texts), np.nan)
    if cells:
        mapped = texts.replace_strict(cells, [places[name] for name in names], default=None, return_dtype=pl.Float64)
        found = mapped.fill_null(np.nan).to_numpy()
    notes = []
    if use.listed and (others := [value[:40] for value in values if value not in use.listed]):
        notes.append(f"column {name!r} has {listed(others)}, which the course does not list")
    return LoneCells(SiteColumn(found, values, use.listed), tuple(notes))


def _as_public(names: Sequence[str], use: ColumnUse, *, is_truth: bool) -> list[str]:
    """The names in the spelling of the course. Others get one spelling if they are compared with another column."""
    public = [class_name(text) for text in use.texts]
    truths = use.texts if is_truth or not use.listed else ()  # among listed categories, 1 and 2 may mean no and yes
    found = []
    for name, place in zip(names, places_of(names, public), strict=True):
        other = _same_truth(name, truths) or (value_key(name) if use.is_joined else name)
        found.append(use.texts[place] if place >= 0 else other)
    return found


def _same_truth(name: str, texts: Collection[str]) -> str:
    """The text that says yes or no for a cell that says 1 or 0, and the other way round; empty if there is none."""
    if name in ("0", "1"):
        return next((text for text in texts if _TRUTHS.get(text.lower()) == float(name)), "")
    code = code_name(_TRUTHS[name.lower()]) if name.lower() in _TRUTHS else ""
    return code if code in texts else ""
