"""Notes on columns that may have been read wrongly, for the user, who knows their meaning."""

import re
from collections.abc import Collection, Iterator, Sequence

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.doubts import TOTAL, OwnScale, doubt_sentence, own_scale, real_words
from p2pfl.data.names import listed
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.errors import ConfigError

__all__ = ["category_notes", "number_doubts", "number_notes", "settled_scale"]

Floats = npt.NDArray[np.float64]

_MANY = 10  # from this many rows, a pattern is hardly chance
_FIRST = 200  # rows that are checked first, before all others
_CLOSE = 2.0**-15  # as a share of a number's size: 32-bit floats have only some 256 steps for it
_ID = re.compile(r"(?i:(.*[\W_])?(id|ids|index|nr|unnamed: \d+))|.*[a-z]I[Dd]")  # id, patient_id, PassengerId
_DAY = re.compile(r"(?i)date|datum|fecha|day$")
_PERIOD = re.compile(r"(?i)year|month|week|day|hour|time|period")
_SERIALS = (10_000, 60_000)  # the years 1927 to 2064, as spreadsheets count days
_CODES = 3  # for missing values in one column, as -97, -98 and -99 for their causes
_NINES = re.compile(r"-?9{2,}")
_QUANTITY = re.compile(r"[<>≤≥~±$€£¥(]*\s*[+-]?\d")


def number_notes(name: str, cells: pl.Series, values: Floats, real: Collection[str] = ()) -> Iterator[str]:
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
    for word in number_doubts(values, real):
        if word == TOTAL:
            yield f"column {name!r} ends with the sum of all cells above; remove the last line if it holds totals"
        else:
            found = f"has {word} in {np.isclose(values, float(word)).sum()} cells, far from all others"
            yield f"column {name!r} {found}; if it means a missing value, list it in data.missing_values"


def number_doubts(values: Floats, real: Collection[str]) -> list[str]:
    """The words for a row of totals and for codes of missing values, without those that are settled as `real`."""
    if len(values) <= _MANY:
        return []
    may_be_total = values[-1] == values.max() and np.count_nonzero(values) > _MANY // 2
    words = [TOTAL] if may_be_total and np.isclose(values[:-1].sum(), values[-1], rtol=1e-9, atol=0) else []
    words += (f"{code:.10g}" for code in _codes(values) if (values == code).sum() > 1)
    return [word for word in words if word not in real]


def settled_scale(spec: DataSpec, name: str, values: Floats) -> OwnScale | None:
    """The `own_scale` of a column. Raises ConfigError for a doubt on a host; a standing site has looked before."""
    if isinstance(spec, SiteSpec) and spec.settles_doubts and not spec.own.dictionary:
        for word in number_doubts(values, real_words(spec, name)):
            raise ConfigError(f"{spec.source}: {doubt_sentence(name, word, has_dictionary=False)}")
    return own_scale(spec, name, values)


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


def _codes(values: Floats) -> list[float]:
    """The numbers that seem to stand for missing values: a few negative ones, or nines, far from all others."""
    negative = np.unique(values[values < 0]).tolist()
    low = negative if len(negative) <= _CODES else []
    high = [top for top in [float(values.max())] if _NINES.fullmatch(f"{top:.10g}")]
    others = values[~np.isin(values, low + high)]
    if len(others) < _MANY or not (span := np.ptp(others)):
        return []
    is_low = any(_NINES.fullmatch(f"{code:.10g}") for code in low) or (len(low) == 1 and others.min() - low[0] > span)
    # A long tail may end in a cap, as where all higher incomes are written as 99999.
    reach = others.max() ** 2 / np.quantile(others[others > 0], 0.25) if others.max() > 0 else 0
    return low * bool(is_low) + [top for top in high if top > max(reach, others.max() + span)]
