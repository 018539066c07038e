"""Finds the columns of a table that hold numbers, however people write them: `81,5`, `$1,250.00`, `5 %`.

A column holds numbers if most of its cells do. Any other cell is a missing value if it says so (`-`, `n.a.`,
`#DIV/0!`), and a mistake otherwise. Other cells decide whether a comma stands before decimals or separates thousands.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.names import is_number

__all__ = [
    "GAPS",
    "LoneNumbers",
    "Numerals",
    "fixed_numbers",
    "lone_numbers",
    "numerals_of",
    "plain_numerals",
    "point_notes",
    "possible_decimals",
    "settle_decimals",
    "shown_decimal",
    "shown_sign",
    "shown_unit",
]

GAPS = (
    *("-", "--", "---", "–", "—", ".", "..", "...", "n.a.", "n.a", "k.a.", "missing", "unknown"),
    *("#n/a", "#na", "#div/0!", "#value!", "#ref!", "#name?", "#num!", "#null!"),  # from spreadsheets
    *("<na>", "nat", r"\n", "-nan", "1.#ind", "-1.#ind", "1.#qnan", "-1.#qnan"),  # from programs
)
"""Texts that mean a missing value in a column of numbers. In a column of texts they are ordinary values."""

_POINT = (  # 12,34,567 is the Indian way
    r"^[+-]?(\d{1,3}([,'’\s]\d{3})+|\d+|\d*\.\d+|(\d{1,3}([,'’\s]\d{3})+|\d+)\.\d*)([eE][+-]?\d+)?$"
    r"|^[+-]?\d{1,2}(,\d{2})+,\d{3}(\.\d*)?$"
)
_COMMA = r"^[+-]?(\d{1,3}([.'’\s]\d{3})+|\d+|\d*,\d+|(\d{1,3}([.'’\s]\d{3})+|\d+),\d*)([eE][+-]?\d+)?$"
# Numbers that can only have been written with a decimal point, or only with a decimal comma.
_SURELY_POINT = (
    r"^[+-]?(\d+\.\d{1,2}|\d*\.\d{4,}|0?\.\d+|0\d*\.\d+|\d{4,}\.\d+|.*,\d{3}\.\d*|\d+(,\d{3}){2,})([eE].*)?$"
    r"|^[+-]?(\d+\.\d+[eE]|\d{1,2}(,\d{2})+,\d{3}(\.|$))|^[+-]?\d{1,3}(['’\s]\d{3})+\.\d"
)
_SURELY_COMMA = (
    r"^[+-]?(\d+,\d{1,2}|\d*,\d{4,}|0?,\d+|0\d*,\d+|\d{4,},\d+|.*\.\d{3},\d*|\d+(\.\d{3}){2,})([eE].*)?$"
    r"|^[+-]?\d+,\d+[eE]|^[+-]?\d{1,3}(['’\s]\d{3})+,\d"
)
_MAYBE = r"\d|(?i:nan|inf)"  # matches every number
_EITHER = r"^[+-]?\d{1,3}[.,]\d{3}$"
_UNIT = r"[$€£¥]|US\$|USD|EUR|GBP|CHF"
_MEASURED = r"^[+-]?\d[\d.,'’\s]*?\s*([\p{L}°µ][\p{L}°µ²³/%.]{0,11})$"  # 12 kg, 90 mg/dl
_BRACKETS = rf"^(?:{_UNIT})?\s*\(([^()]*\d[^()]*)\)$"
_FIRST = 200  # cells that are checked first, before all others
_GREATEST = 3.4028234663852886e38  # of float32
_ORDINALS = ("st", "nd", "rd", "th")


@dataclass(frozen=True, slots=True, eq=False)
class Numerals:
    """A column of numbers, as written and as far as parsed."""

    cells: pl.Series  # as text, without units; None where missing
    plain: pl.Series  # Float64, for cells that any program can read; None elsewhere
    decimal: str  # "." or ","; "?" if the column does not decide; "" if it does not matter
    unit: str = ""  # the text behind each number
    stored: pl.Series | None = None  # true for cells that the file stores as numbers

    @property
    def written(self) -> pl.Series:
        """The cells whose decimal mark a person or a program has chosen; None for those stored as numbers."""
        return self.cells if self.stored is None else self.cells.set(self.stored, None)

    def with_stored(self, stored: pl.Series | None) -> Numerals:
        """The same column, if the file stores these cells as numbers. No decimal mark applies to them."""
        if stored is None:
            return self
        known = replace(self, stored=stored.fill_null(value=False) if stored.has_nulls() else stored)
        return replace(known, decimal=self.decimal and _decimal(known.written))

    def filter(self, kept: pl.Series) -> Numerals:
        """The column with only some of its rows."""
        stored = None if self.stored is None else self.stored.filter(kept)
        return replace(self, cells=self.cells.filter(kept), plain=self.plain.filter(kept), stored=stored)

    @property
    def is_open(self) -> bool:
        """Whether other columns decide what a cell such as 1.250 means."""
        if self.decimal:
            return self.decimal == "?"
        return bool(self.written.str.contains(_EITHER).any()) and _decimal(self.written) == "?"

    @property
    def unclear(self) -> int | None:
        """The row of a cell that could mean one number or a thousand times as much, if the table does not decide."""
        rows = self.written.str.contains(_EITHER).arg_true().head(1).to_list() if self.decimal == "?" else []
        return int(rows[0]) if rows else None

    def values(self) -> tuple[npt.NDArray[np.float64], int | None]:
        """The numbers, with NaN for missing ones, and the row of the first cell that is not a number, if any."""
        numbers = self.plain
        if not numbers.has_nulls() and self.decimal != ",":
            return _array(numbers), None
        if self.decimal == ",":
            marked = self.cells.str.contains(_COMMA)
            bare = self.cells.str.replace_all(r"[.'’\s]", "").str.replace(",", ".", literal=True)
            numbers = _floats(bare.set(~marked.fill_null(value=False), None))
            numbers = numbers if self.stored is None else self.plain.zip_with(self.stored, numbers)
        elif (odd := numbers.is_null() & self.cells.is_not_null()).any():
            marked = odd & self.cells.str.contains(_POINT)
            bare = self.cells.set(~marked.fill_null(value=False), None).str.replace_all(r"[,'’\s]", "")
            numbers = numbers.fill_null(_floats(bare))
        wrong = (numbers.is_null() & self.cells.is_not_null()).arg_true()
        return _array(numbers), int(wrong[0]) if len(wrong) else None


class LoneNumbers(NamedTuple):
    """The result of `lone_numbers`. Only the numbers may have an effect; the rest is for notes."""

    numbers: npt.NDArray[np.float64]
    units: tuple[str, ...]
    is_doubtful: bool
    """Whether a cell such as 1,250 is not read, or is read against the mark that other cells show."""


def plain_numerals(cells: pl.Series) -> Numerals | None:
    """The numbers of a column in which every cell can be read by any program; None for any other column."""
    cells = cells.cast(pl.String)
    plain = cells.cast(pl.Float64, strict=False)
    return None if plain.has_nulls() or plain.is_nan().any() else Numerals(cells, plain, "")


def numerals_of(cells: pl.Series, *, gaps: bool = True) -> Numerals | None:
    """The numbers of a column, if most of its cells are numbers. `gaps`: whether texts in GAPS are missing values."""
    if cells.count() and not cells.unique().str.contains(_MAYBE).any():
        return None  # a quick way out for long columns of names, which have few different values
    plain = _floats(cells)
    rest = plain.is_null() & cells.is_not_null()
    if not rest.any():
        return Numerals(cells, plain, "")
    if gaps:
        missing = rest & cells.str.to_lowercase().is_in(GAPS)
        cells = cells.set(missing.fill_null(value=False), None)
    unit = "" if plain.count() else _measure(cells)
    cells = _without_units(cells.str.replace(rf"\s*{pl.escape_regex(unit)}$", "") if unit else cells)
    plain = _floats(cells)
    odd = cells.filter(plain.is_null() & cells.is_not_null())
    bare = odd.str.replace_all(rf"\s*(?:{_UNIT}|%)\s*", "")
    written = int((bare.str.contains(_POINT) | bare.str.contains(_COMMA)).sum())
    known = plain.count()
    if 2 * (known + written) <= cells.count():
        return None
    return Numerals(cells, plain, _decimal(cells) if written else "", unit)


def fixed_numbers(cells: pl.Series, decimal: str, unit: str, stored: pl.Series | None) -> npt.NDArray[np.float64]:
    """Each cell as a number, whatever the other cells hold; NaN if it is none. `stored`: see Numerals."""
    if _floats(cells).null_count() > cells.null_count():
        cells = _with_minus(cells).str.replace(_BRACKETS, "-$1")
        if sign := pl.escape_regex(unit):
            cells = cells.str.replace(rf"^([+-]?)\s*(?i:{sign})\s*([+-]?)", "$1$2").str.replace(rf"\s*(?i:{sign})$", "")
    numerals = Numerals(cells, _floats(cells), decimal, unit, None if stored is None else stored.fill_null(value=False))
    numbers = numerals.values()[0]
    if decimal:
        return numbers
    return np.where(numerals.written.str.contains(_EITHER).fill_null(value=False).to_numpy(), np.nan, numbers)


def lone_numbers(cells: pl.Series, stored: pl.Series | None, point: str, comma: str) -> LoneNumbers:
    """Each cell as a number, by the decimal mark and the unit that it shows itself. `stored`: see Numerals.

    `point` and `comma` are the decimal marks of cells such as 1.250 and 1,250, which show none. Empty: they are NaN.
    """
    units, plain = pl.Series(dtype=pl.String), _floats(cells)
    is_plain = not cells.filter(plain.is_null()).str.contains("[0-9]").any()  # the patterns below need a digit
    if is_plain and point == ".":
        return LoneNumbers(np.where(np.abs(_array(plain)) <= _GREATEST, _array(plain), np.nan), (), is_doubtful=False)
    if not is_plain:
        cells = _with_minus(cells).str.replace(_BRACKETS, "-$1")
        units = cells.str.extract(_MEASURED)
        units = units.set(units.is_in(_ORDINALS).fill_null(value=False), None)
        cells = cells.str.strip_suffix(units.fill_null("")).str.replace_all(rf"\s*(?:{_UNIT}|%)\s*", "")
        cells = cells.str.strip_chars()
    numerals = Numerals(cells, _floats(cells), "")
    numbers = numerals.values()[0]
    written = cells if stored is None else cells.set(stored.fill_null(value=False), None)

    def has(pattern: str) -> npt.NDArray[np.bool_]:
        return written.str.contains(pattern).fill_null(value=False).to_numpy()

    has_comma = has(",")
    is_open = has(_EITHER) & ~has(r"^[+-]?0")
    by_comma = has(_SURELY_COMMA) | (has(_COMMA) & np.isnan(numbers))
    marks = np.select([is_open & has_comma, is_open, by_comma], [comma, point, ","], ".")
    if (marks == ",").any():
        numbers = np.where(marks == ",", replace(numerals, decimal=",").values()[0], numbers)
    numbers = np.where((marks == "") | ~(np.abs(numbers) <= _GREATEST), np.nan, numbers)
    used = units.filter(~np.isnan(numbers)) if len(units) else units
    shows_other = (by_comma.any() and (is_open & (marks == ".")).any()) or (is_open & (marks == "")).any()
    shows_other = shows_other or ((has(_SURELY_POINT)).any() and (is_open & (marks == ",")).any())
    return LoneNumbers(numbers, tuple(used.drop_nulls().unique().sort()), is_doubtful=bool(shows_other))


def shown_decimal(numerals: Numerals) -> str:
    """The decimal mark of a settled column; empty if no cell has a mark, or if the table does not decide."""
    if not numerals.written.str.contains("[.,]").any():
        return ""
    return "" if numerals.decimal == "?" else numerals.decimal or "."


def shown_sign(cells: pl.Series) -> str:
    """The currency or the percent sign that stands with the numbers of a column, if it is always the same."""
    signs = cells.str.extract(f"({_UNIT}|%)").drop_nulls()
    is_common = signs.n_unique() == 1 and (signs[0] != "%" or 2 * len(signs) > cells.count())
    return str(signs[0]) if is_common else ""


def shown_unit(cells: pl.Series) -> str:
    """The unit, currency or percent sign of a column's numbers; empty if they have none, or several."""
    return "" if plain_numerals(cells) else _measure(cells) or shown_sign(cells)


def possible_decimals(cells: pl.Series) -> set[str]:
    """The decimal marks that the cells allow, whatever stands around their numbers; empty if they need none."""
    mark = _decimal(cells.str.extract(r"([.,]?\d(?:[\d.,'’\s]*\d)?(?:[eE][+-]?\d+)?)"))
    return {".", ","} if mark == "?" else {*mark}


def settle_decimals(columns: Mapping[str, Numerals], given: str) -> Mapping[str, Numerals]:
    """Decide the decimal mark of unclear columns by the clear ones, or by `given` if that is not empty."""
    if given:
        return {name: replace(column, decimal=given) for name, column in columns.items()}
    if not any(column.decimal for column in columns.values()):
        return columns  # no cell has a comma
    told = {name: column.decimal or _decimal(column.written) for name, column in columns.items()}
    sure = set(told.values()) - {"", "?"}
    common = sure.pop() if len(sure) == 1 else "?"
    return {
        name: replace(column, decimal=common if told[name] == "?" else told[name]) for name, column in columns.items()
    }


def point_notes(columns: Mapping[str, Numerals]) -> tuple[str, ...]:
    """A note on the first cell such as 1.250, if no column decides whether it is above a thousand.

    In files with commas between the cells, a point stands before decimals. In files with semicolons, a comma may do so.
    """
    told = {name: column.decimal or _decimal(column.written) for name, column in columns.items()}
    name = next((name for name, mark in told.items() if mark == "?"), None)
    if name is None or not {"", "?"}.issuperset(told.values()):
        return ()
    cells = columns[name].written
    cell = cells.filter(cells.str.contains(_EITHER).fill_null(value=False))[0]
    return (f"column {name!r} has {cell!r}, whose point is read as decimal; set data.decimal to ',' if it is not",)


def _decimal(cells: pl.Series) -> str:
    points, commas = (int(cells.str.contains(each).sum()) for each in (_SURELY_POINT, _SURELY_COMMA))
    if points or commas:
        return "." if points >= commas else ","
    return "?" if cells.str.contains(_EITHER).any() else ""


def _floats(cells: pl.Series) -> pl.Series:
    """The same numbers as from `float`.

    polars agrees bit by bit, except for underscores and digits of other scripts.
    """
    found = cells.cast(pl.Float64, strict=False)
    others = cells.is_not_null() & found.is_null()
    if others.any() and (strange := (others & cells.str.contains(r"_|[^\x00-\x7f]")).arg_true()).len():
        found = found.scatter(strange, [float(cell) if is_number(cell) else None for cell in cells.gather(strange)])
    return found


def _array(numbers: pl.Series) -> npt.NDArray[np.float64]:
    return (numbers.fill_null(np.nan) if numbers.has_nulls() else numbers).to_numpy()


def _measure(cells: pl.Series) -> str:
    """The unit behind the numbers of a column, if most cells have one, and always the same."""
    for some in (cells.drop_nulls().head(_FIRST), cells):
        units = some.str.extract(_MEASURED).drop_nulls()
        if units.n_unique() != 1 or 2 * len(units) <= some.count() or units[0] in _ORDINALS:
            return ""
    return str(units[0])


def _with_minus(cells: pl.Series) -> pl.Series:
    return cells.str.replace("^[−–]", "-").str.replace(r"^(\d[\d.,'’\s]*[.,]\d\d)-$", "-$1")


def _without_units(cells: pl.Series) -> pl.Series:
    """Removes a currency if it is always the same, and percent signs if all cells have one.

    Also rewrites negative numbers: accountants write -5 as (5), and some programs write 5.00-.
    """
    cells = _with_minus(cells)
    bracketed = cells.str.contains(_BRACKETS)
    if bracketed.any() and not bracketed.all():
        cells = cells.str.replace(_BRACKETS, "-$1")
    if cells.str.extract(f"({_UNIT})").drop_nulls().n_unique() == 1:
        cells = cells.str.replace(rf"^([+-]?)\s*(?:{_UNIT})\s*([+-]?)", "$1$2").str.replace(rf"\s*(?:{_UNIT})$", "")
    if cells.str.ends_with("%").all():
        cells = cells.str.replace(r"\s*%$", "")
    return cells
