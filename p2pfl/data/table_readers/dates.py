"""Finds the columns of a table that hold dates, however people write them, and reads them as days since 1970.

A column holds dates if most of its cells do. A time of day is a fraction of a day; a time without a zone counts as UTC.
Other cells decide whether 01/02/2024 begins with the day or with the month.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.table_readers.numerals import GAPS

__all__ = ["NO_DATES", "Dates", "as_date", "dates_of", "declared_dates", "fixed_days", "lone_days", "settle_orders"]

Floats = npt.NDArray[np.float64]

_NAMES = (
    "january february march april may june july august september october november december",
    "januar februar märz april mai juni juli august september oktober november dezember",
    "jänner feber mrz april mai juni juli august september oktober november dezember",
    "janvier février mars avril mai juin juillet août septembre octobre novembre décembre",
    "enero febrero marzo abril mayo junio julio agosto septiembre octubre noviembre diciembre",
    "gennaio febbraio marzo aprile maggio giugno luglio agosto settembre ottobre novembre dicembre",
    "janeiro fevereiro março abril maio junho julho agosto setembro outubro novembro dezembro",
    "januari februari maart april mei juni juli augustus september oktober november december",
    "januari februari mrt april maj juni juli augusti september oktober november december",
)
_WORD = r"\p{L}{3,10}"
_DAY = r"([0-9]{1,2})(?:st|nd|rd|th|er)?"
_YEAR = r"([0-9]{4}|[0-9]{2})"
_SPELLINGS = (  # each is rewritten as year-month-day
    (r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,?\s+", ""),
    (r"^([0-9]{4})\s*[年년]\s*([0-9]{1,2})\s*[月월]\s*([0-9]{1,2})\s*[日일]", "$1-$2-$3"),
    (rf"^({_WORD})\s+{_DAY}\s+([0-9]+:[0-9:]+)\s+(?:utc\s+)?([0-9]{{4}})$", "$4-$1-$2 $3"),
    (rf"^{_DAY}[-/.\s]*(?:of |de )?({_WORD})[-/.,\s]*(?:de )?{_YEAR}", "$3-$2-$1"),
    (rf"^({_WORD})[-/.\s]*{_DAY}[-/.,\s]+{_YEAR}", "$3-$1-$2"),
    (rf"^([0-9]{{4}})\s+({_WORD})\.?\s+{_DAY}", "$1-$2-$3"),
)
_MONTH_LAST = rf"^([0-9]{{4}})[-/](0[1-9]|1[0-2]|{_WORD})$"
_MONTH_FIRST = rf"^(?:(0?[1-9]|1[0-2])[-/]|({_WORD})[-/.,\s]*)([0-9]{{4}})$"
_DATE = (
    rf"^(?<first>[0-9]{{4}}|[0-9]{{1,2}})(?<mark>[-/.]) ?(?<second>[0-9]{{1,2}}|{_WORD})[-/.] ?"
    r"(?<third>[0-9]{4}|[0-9]{1,2})\.?"
    r"(?:(?:t|:|,?\s+(?:at\s+)?)(?<hour>[0-9]{1,2}):(?<minute>[0-5][0-9])(?::(?<seconds>[0-6][0-9](?:[.,][0-9]+)?))?"
    r"\s*(?:(?<half>[ap])\.?m\.?)?\s*(?:z|utc|gmt)?\s*(?:(?<sign>[+-])(?<east>[01]?[0-9]):?(?<more>[0-5][0-9])?)?)?$"
)
NO_DATES = (*GAPS, "0000-00-00", "0000-00-00 00:00:00")
_PIVOT = 40  # years of two digits lie between 1940 and 2039, whenever and wherever they are read
_SAMPLE = 200  # cells that are checked first, before all others
_SECONDS = 86_400


@lru_cache
def _months() -> dict[str, int]:
    """The number of each month by its names and their abbreviations."""
    found = defaultdict(set)
    for names in _NAMES:
        for number, name in enumerate(names.split(), 1):
            for length in range(3, len(name) + 1):
                found[name[:length]].add(number)
    return {name: min(numbers) for name, numbers in found.items() if len(numbers) == 1}


@dataclass(frozen=True, slots=True, eq=False)
class Dates:
    """A column of dates, with each reading that its cells allow."""

    cells: pl.Series  # as text; None where missing
    readings: Mapping[str, Floats]  # the days by order, such as "day-first"; NaN for cells that are no dates
    short: bool = False  # whether a year has only two digits
    reason: str = ""  # what has chosen the order, if the column's own cells do not

    def filter(self, kept: pl.Series) -> Dates:
        """The column with only some of its rows."""
        readings = {order: days[kept.to_numpy()] for order, days in self.readings.items()}
        return replace(self, cells=self.cells.filter(kept), readings=readings)

    @property
    def unclear(self) -> int | None:
        """The row of a cell that could mean two different days, if the table does not decide."""
        first, *others = (np.nan_to_num(days, nan=np.inf) for days in self.readings.values())
        rows = [int(differs.argmax()) for days in others if (differs := days != first).any()]
        return min(rows, default=None)

    def values(self) -> tuple[Floats, int | None]:
        """The days since 1970, with NaN for missing ones, and the row of the first cell that is no date, if any."""
        days = next(iter(self.readings.values()))
        wrong = np.isnan(days) & self.cells.is_not_null().to_numpy()
        return days, int(wrong.argmax()) if wrong.any() else None

    def notes(self, name: str) -> Iterator[str]:
        """Guesses that the user should check."""
        if self.reason:
            yield f"the dates of column {name!r} are read {next(iter(self.readings))}, {self.reason}"
        if self.short:
            yield f"column {name!r} has years of two digits, which are read as 19{_PIVOT} to 20{_PIVOT - 1}"
        days = self.values()[0]
        if (far := np.abs(days) > 365 * 1000).any():
            cell = self.cells[int(far.argmax())]
            yield f"column {name!r} has {cell!r}; if it means a missing value, list it in data.missing_values"


def as_date(days: float) -> str:
    """The day that a number stands for.

    >>> as_date(18627.5), as_date(-0.5)
    ('2020-12-31', '1969-12-31')
    """
    return str(np.datetime64(int(days // 1), "D"))


def dates_of(cells: pl.Series, given: str = "", *, gaps: bool = True) -> Dates | None:
    """The dates of a column of texts, if most of its cells are dates.

    `given`: the setting data.dates. `gaps`: whether texts such as `-` are missing values.
    """
    if not cells.count():
        return None
    there = cells.drop_nulls()
    sample = there.gather_every(len(there) // _SAMPLE + 1)
    if not sample.str.contains("[0-9]{2}").any() and not there.unique().str.contains("[0-9]{2}").any():
        return None
    if gaps:
        cells = cells.set(cells.str.to_lowercase().is_in(NO_DATES).fill_null(value=False), None)
    there = cells.drop_nulls()
    if len(there) > _SAMPLE and not _parts(there.sample(_SAMPLE, seed=0))["first"].count():
        return None  # a quick way out for long columns of ids and free text
    different = cells.unique(maintain_order=True)
    places = cells.replace_strict(different, pl.int_range(len(different), eager=True), return_dtype=pl.Int64).to_numpy()
    readings, short = _readings(_parts(different), given)
    readings = {order: days[places] for order, days in readings.items()}
    counts = {order: int(np.isfinite(days).sum()) for order, days in readings.items()}
    most = max(counts.values())
    if 2 * most <= len(there):
        return None
    return Dates(cells, {order: days for order, days in readings.items() if counts[order] == most}, short)


def fixed_days(cells: pl.Series, order: str) -> Floats:
    """Each cell as days since 1970, whatever the other cells hold; NaN if it is no date, or needs a missing `order`."""
    different = cells.unique(maintain_order=True)
    places = cells.replace_strict(different, pl.int_range(len(different), eager=True), return_dtype=pl.Int64).to_numpy()
    parts = _parts(different, has_months=True)
    readings = _readings(parts, order)[0]
    if order in readings:
        return np.asarray(readings[order][places])
    is_fixed = _has_fixed_order(parts)
    return np.asarray(np.where(is_fixed, next(iter(readings.values())), np.nan)[places])


def declared_dates(moments: pl.Series, cells: pl.Series) -> Dates:
    """The dates of a column that has their type. `cells`: the same as text, with None for those that are missing."""
    micros = moments.dt.epoch("us").set(cells.is_null(), None)
    days, rest = (_numbers(each) for each in (micros // (_SECONDS * 10**6), micros % (_SECONDS * 10**6)))
    return Dates(cells, {"": days + rest / 1e6 / _SECONDS})


def lone_days(cells: pl.Series, order: str) -> tuple[Floats, bool]:
    """Like `fixed_days`, but without an `order`, a cell such as 31/01/2024 or 01.02.2024 shows its own.

    Also returns whether the cells need an order.
    """
    if not cells.str.contains("[0-9][0-9]").any():  # a quick way out: each date has a year
        return np.full(len(cells), np.nan), False
    if order:
        return fixed_days(cells, order), False
    different = cells.unique(maintain_order=True)
    places = cells.replace_strict(different, pl.int_range(len(different), eager=True), return_dtype=pl.Int64).to_numpy()
    parts = _parts(different, has_months=True)
    readings = _readings(parts, "")[0]
    by_day, by_month = (readings[each if each in readings else ""] for each in ("day-first", "month-first"))
    days = np.where(np.isnan(by_day), by_month, by_day)
    mark = parts["mark"].fill_null("").to_numpy()
    is_short = (parts["third"].str.len_bytes() < 4).fill_null(value=False).to_numpy() & ~_has_fixed_order(parts)
    may_begin_with_year = is_short & (mark == "-") & np.isfinite(days)
    is_open = may_begin_with_year | (np.isfinite(by_month) & (days != by_month) & (mark != "."))
    return np.where(is_open, np.nan, days)[places], bool(is_open.any())


def settle_orders(columns: Mapping[str, Dates], given: str) -> dict[str, Dates]:
    """Decide the order of unclear columns by `given`, or by the clear columns if that is empty."""
    sure = {order: name for name, column in columns.items() if len(column.readings) == 1 for order in column.readings}
    sure.pop("", None)
    order, reason = given, "as data.dates says"
    if not given and len(sure) == 1:
        [(order, name)] = sure.items()
        reason = f"like those of {name!r}"
    return {
        name: replace(column, readings={order: column.readings[order]}, reason=reason)
        if order in column.readings and column.unclear is not None
        else column
        for name, column in columns.items()
    }


def _parts(cells: pl.Series, *, has_months: bool = False) -> pl.DataFrame:
    """The groups of `_DATE` for each cell; all are None for a cell that is no date."""
    cells = cells.str.to_lowercase()
    if cells.str.contains(r"\p{L}{3}|[年년]").any():
        cells = cells.str.normalize("NFC")
        for spelling, plain in _SPELLINGS:
            cells = cells.str.replace(spelling, plain)
    # all, because 2011-12 may be a season like 2012-13
    if has_months or cells.str.contains(f"{_MONTH_LAST}|{_MONTH_FIRST}").all():
        cells = cells.str.replace(_MONTH_LAST, "$1-$2-1").str.replace(_MONTH_FIRST, "$3-$1$2-1")
    return cells.str.extract_groups(_DATE).struct.unnest()


def _readings(parts: pl.DataFrame, given: str) -> tuple[dict[str, Floats], bool]:
    """The days of the cells in each order that they may have, and whether a year has only two digits.

    The only order is "" if it does not matter.
    """
    first, second, third = (_numbers(parts[name]) for name in ("first", "second", "third"))
    named = np.isnan(second)
    second = np.where(named, _numbers(parts["second"].replace_strict(_months(), default=None)), second)
    early, late = (_numbers(parts[name].str.len_bytes()) for name in ("first", "third"))
    as_first, as_third = _year(first, early), _year(third, late)
    time, fixed = _time(parts), _has_fixed_order(parts)
    by_year = _days(as_first, second, third) + time
    short = bool(((early < 4) & (late < 4)).any())
    if fixed.all():
        return {"": by_year}, short
    readings = {
        "day-first": np.where(fixed, by_year, _days(as_third, second, first) + time),
        "month-first": np.where(fixed, by_year, _days(as_third, first, second) + time),
    }
    if short and (given == "year-first" or (parts["mark"] == "-").all()):
        readings["year-first"] = by_year
    return readings, short


def _has_fixed_order(parts: pl.DataFrame) -> npt.NDArray[np.bool_]:
    """The cells that name their month, or begin with a whole year."""
    return np.asarray(np.isnan(_numbers(parts["second"])) | (_numbers(parts["first"].str.len_bytes()) == 4))


def _numbers(cells: pl.Series) -> Floats:
    return cells.cast(pl.Float64, strict=False).fill_null(np.nan).to_numpy()


def _year(numbers: Floats, digits: Floats) -> Floats:
    whole = numbers + np.where(numbers < _PIVOT, 2000, 1900)
    years: Floats = np.select([digits == 4, digits == 2], [numbers, whole], np.nan)
    return years


def _days(year: Floats, month: Floats, day: Floats) -> Floats:
    """The days since 1970; NaN for those that the calendar does not have."""
    known = (year >= 1) & (month >= 1) & (month <= 12) & (day >= 1)
    months = np.where(known, 12 * (year - 1970) + month - 1, 0).astype(np.int64)
    start, end = ((months + more).astype("datetime64[M]").astype("datetime64[D]").astype(np.int64) for more in (0, 1))
    return np.where(known & (day <= end - start), start + day - 1, np.nan)


def _time(parts: pl.DataFrame) -> Floats:
    """The time in UTC as a fraction of a day; NaN for an hour that the clock does not have."""
    texts = (parts["hour"], parts["minute"], parts["seconds"].str.replace(",", "."), parts["east"], parts["more"])
    hour, minute, seconds, east, more = (np.nan_to_num(_numbers(each)) for each in texts)
    half = parts["half"].fill_null("").to_numpy()
    known = hour <= np.where(half == "", 24, 12)
    hour = np.where(half == "", hour, hour % 12 + 12 * (half == "p"))
    offset = np.where((parts["sign"] == "-").fill_null(value=False).to_numpy(), -1, 1) * (60 * east + more)
    days: Floats = np.where(known, (60 * (60 * hour + minute - offset) + seconds) / _SECONDS, np.nan)
    return days
