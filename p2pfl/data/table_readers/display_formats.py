"""Turns the numbers of Stata, SPSS and SAS into dates and durations.

A display format tells which of them a number is, and nothing else: a date that is shown without its time keeps the
time, and a duration of 30 hours stays one.
"""

import re

import numpy as np
import polars as pl

from p2pfl.data.table_readers.declared import SECONDS, Declared

__all__ = ["with_format"]

_DAY = 86_400  # seconds
_FROM_1960, _FROM_1582 = -3653, -141_428  # the first day of Stata and SAS, and that of SPSS, in days since 1970
_FAR = 1e7  # days; beyond the year 9999, but within the range of microseconds
_MONTHS = {"months": 1, "quarters": 3, "half-years": 6}
_SAS = {
    "seconds": r"DATETIME|DATEAMPM|MDYAMPM|DT[A-Z]+|(NLDATM|EURDFDT)[A-Z]*|(B|E|IS)8601(D[NTXZ]|LX)",
    "duration": r"TIME|TIMEAMPM|TOD|HHMM|HOUR|MMSS|NLTIM[A-Z]+|(B|E|IS)8601(T[MXZ]|LZ)",
    "days": r"DATE|DAY|DOWNAME|JULDAY|JULIAN|MONNAME|MONTH|MONYY|QTRR?|YEAR|YYMON|WEEK(DAT[EX]|DAY|[UVW])|WORDDAT[EX]"
    r"|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?|(NLDATE|EURDF|YYWEEK)[A-Z]*|MINGUO|NENGO|(B|E|IS)8601DA",
}
_STATA = {
    "days": r"t?d", "milliseconds": r"t[cC]", "weeks": "tw", "months": "tm", "quarters": "tq", "half-years": "th",
}  # fmt: skip
_SPSS = {"seconds": r"[AEJS]?DATE|DATETIME|YMDHMS|QYR|MOYR|WKYR", "duration": r"[DM]?TIME"}


def with_format(cells: pl.Series, parser: str, shown: str) -> tuple[pl.Series, Declared] | None:
    """A column of numbers as the dates or durations that its format `shown` declares; None for any other format."""
    counted = _counted(parser, shown)
    if not counted:
        return None
    numbers = cells.cast(pl.Float64)
    if counted == "duration":
        return numbers, Declared("numbers", unit=SECONDS)
    seconds = _seconds(numbers.fill_null(0).to_numpy(), counted) + _DAY * (
        _FROM_1582 if parser == "sav" else _FROM_1960
    )
    seconds = seconds.clip(-_FAR * _DAY, _FAR * _DAY)
    moments = pl.Series(cells.name, np.round(seconds * 1e6).astype(np.int64)).set(cells.is_null(), None)
    moments = moments.cast(pl.Datetime("us"))
    has_times = counted == "milliseconds" or "TIME" in shown or bool((seconds % _DAY).any())
    return moments if has_times else moments.dt.date(), Declared("dates")


def _counted(parser: str, shown: str) -> str:
    """The steps that the numbers of a format count.

    >>> _counted("dta", "%-tdnn/dd/CCYY"), _counted("sav", "DTIME11.2"), _counted("xport", "E8601DA10")
    ('days', 'duration', 'days')
    """
    if parser == "dta":
        return next((steps for steps, start in _STATA.items() if re.match(f"%-?{start}", shown)), "")
    formats = _SPSS if parser == "sav" else _SAS
    return next((steps for steps, name in formats.items() if re.fullmatch(rf"({name})[\d.]*", shown.upper())), "")


def _seconds(numbers: np.typing.NDArray[np.float64], counted: str) -> np.typing.NDArray[np.float64]:
    """The seconds since a program's first day. A week, a month or a longer period counts as its beginning."""
    if counted == "seconds":
        return numbers
    if counted == "milliseconds":
        return numbers / 1000
    if counted == "days":
        return numbers * _DAY
    periods = np.floor(numbers.clip(-_FAR, _FAR)).astype(np.int64)
    if counted == "weeks":  # each year of Stata has 52, and the last one is longer
        years = np.datetime64("1960", "Y") + (periods // 52).astype("timedelta64[Y]")
        days = years.astype("datetime64[D]") + (periods % 52).astype("timedelta64[W]")
    else:
        months = np.datetime64("1960-01", "M") + (periods * _MONTHS[counted]).astype("timedelta64[M]")
        days = months.astype("datetime64[D]")
    return np.asarray((days.astype(np.float64) - _FROM_1960) * _DAY)
