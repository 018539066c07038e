"""Notes on columns that may have been read wrongly, for the user, who knows their meaning."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.names import listed

__all__ = ["category_notes", "number_notes"]

Floats = npt.NDArray[np.float64]

_MANY = 10  # from this many rows, a pattern is hardly chance
_FIRST = 200  # rows that are checked first, before all others
_CLOSE = 2.0**-15  # as a share of a number's size: 32-bit floats have only some 256 steps for it
_ID = re.compile(r"(?i:(.*[\W_])?(id|ids|index|nr|unnamed: \d+))|.*[a-z]I[Dd]")  # id, patient_id, PassengerId
_DAY = re.compile(r"(?i)date|datum|fecha|day$")
_PERIOD = re.compile(r"(?i)year|month|week|day|hour|time|period")
_SERIALS = (10_000, 60_000)  # the years 1927 to 2064, as spreadsheets count days
_QUANTITY = re.compile(r"[<>≤≥~±$€£¥(]*\s*[+-]?\d")


def number_notes(name: str, cells: pl.Series, values: Floats) -> Iterator[str]:
    """Notes on a column of numbers. `cells` has them as written; `values` has those that are not missing."""
    whole = not (values[:_FIRST] % 1).any()
    if whole and len(values) >= _MANY and _numbers_rows(name, values):
        yield f"column {name!r} has a different number in each row, like an id; if it is one, list it in data.drop"
    if whole and not _PERIOD.search(name) and _numbers_blocks(values):
        yield f"column {name!r} numbers blocks of rows; if each is one person or animal, name it in data.person"
    if codes := _padded(cells) if whole else _twins(cells.head(_MANY * _FIRST)):
        read = f"column {name!r} has {listed(codes)}, read as {'a' if whole else 'one'} number"
        yield f"{read}; if these are codes, list them in data.categories"
    least, greatest = float(values.min()), float(values.max())
    if _DAY.search(name) and _SERIALS[0] < least <= greatest < _SERIALS[1]:
        yield f"column {name!r} is read as numbers; if they are a spreadsheet's dates, format the cells as dates"
    size = max(-least, greatest)
    if 0 < greatest - least < size * _CLOSE and (values.astype(np.float32) != values).any():
        yield (
            f"column {name!r} has numbers that differ only from their seventh digit on, which a model can hardly see; "
            "subtract the smallest of them from all, or list it in data.drop"
        )
    for odd in {least, greatest}:
        if (odd < 0 or re.fullmatch("9{2,}", f"{odd:.10g}")) and (count := _stands_apart(values, odd)):
            yield (
                f"column {name!r} has {odd:g} in {count} cells, far from all others; if it means a missing value, "
                "list it in data.missing_values"
            )
    if len(values) > _MANY and values[-1] == greatest and np.count_nonzero(values) > _MANY // 2:
        above = float(values[:-1].sum())
        if np.isclose(above, greatest, rtol=1e-9, atol=0):
            yield f"column {name!r} ends with the sum of all cells above; remove the last line if it holds totals"


def category_notes(name: str, values: Sequence[str]) -> Iterator[str]:
    """Notes on a column whose values have become features.

    >>> list(category_notes("town", ["Basel", "Bern"])), len(list(category_notes("pressure", ["120/80", "135/90"])))
    ([], 1)
    """
    quantities = [value for value in values if _QUANTITY.match(value)]
    if 2 * len(quantities) > len(values):
        yield (
            f"column {name!r} is read as names, such as {quantities[0]!r}; if these are quantities or dates, write "
            "them as plain numbers or like 2024-01-31"
        )


def _padded(cells: pl.Series) -> list[str]:
    """The first number with a leading zero, if any."""
    return cells.filter(cells.str.contains(r"^0\d+$")).head(1).to_list()


def _twins(cells: pl.Series) -> list[str]:
    """Two spellings of one fraction, as the codes of diagnoses have them.

    >>> _twins(pl.Series(["250.1", "1", "1.0", "250.10"])), _twins(pl.Series(["1.50", "2.5"]))
    (['250.1', '250.10'], [])
    """
    padded = cells.filter(cells.str.contains(r"\.\d*[1-9]0+$"))
    if padded.is_empty():
        return []
    padded = padded.unique().sort()
    found = padded.filter(padded.str.strip_chars_end("0").is_in(cells.implode())).head(1).to_list()
    return [each for text in found for each in (text.rstrip("0"), text)]


def _numbers_rows(name: str, values: Floats) -> bool:
    """Whether numbers count the rows, or are all different in a column with the name of an id."""
    if not name:  # the reader of the file reports a column without a name
        return False
    if (np.diff(values[:_FIRST]) == 1).all() and (np.diff(values) == 1).all():
        return True
    return _ID.fullmatch(name) is not None and len(np.unique(values)) == len(values)


def _numbers_blocks(values: Floats) -> bool:
    """Whether each of many numbers fills one run of rows, and most runs are equally long, as those of visits are."""
    starts = np.flatnonzero(np.diff(values, prepend=np.nan))
    if not _MANY <= len(starts) <= len(values) / 3 or len(np.unique(values[starts])) < len(starts):
        return False
    return bool(np.bincount(np.diff(starts, append=len(values))).max() > len(starts) / 2)


def _stands_apart(values: Floats, odd: float) -> int:
    """The number of cells with the smallest or largest value, if it is far from all others; otherwise 0."""
    first = values[:_FIRST]
    if odd < 0 and ((first < 0) & (first != odd)).any():
        return 0
    others = values[values != odd]
    count = len(values) - len(others)
    if count < 2 or len(others) < _MANY or (odd < 0 and others.min() < 0):
        return 0
    span = float(others.max() - others.min())
    distance = float(np.abs(others - odd).min())
    return count if 0 < span < distance else 0
