"""Tells whether a table is a series in time, and proposes what is held out and which dates give a calendar."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

import numpy as np
import numpy.typing as npt

from p2pfl.data.held_out import RowUnits
from p2pfl.data.names import matches
from p2pfl.data.specs import DataSpec
from p2pfl.data.tables.decision import Decision
from p2pfl.data.tables.features import Column

__all__ = ["time_settings"]

_Times = npt.NDArray[np.float64]

_OF_BIRTH = re.compile(r"(?i)birth|born|dob|geb|naiss|nac")
_OF_TIME = re.compile(r"(?i)year|month|week|day|hour|date|time|timestamp|period")
_FEWEST_TIMES = 20
_FEWEST_ROWS = 200  # to learn 19 more features from, unless the table is a series
_EVEN = 0.75  # of the steps of a series are alike; weekends and holidays may be missing
_SERIES = (
    "The rows are a series in time, so the latest period is held out, as new rows will come later still.\n"
    "Rows drawn at random would have their neighbours among the training rows. If it is no series, remove the setting."
)
_START = "The held-out period begins here at every site. It is rounded from this table, and every site gets it."
_CALENDAR = "These dates also give their weekday and their month."


def time_settings(columns: Mapping[str, Column], spec: DataSpec, *, persons: bool, noisy: bool) -> Iterator[Decision]:
    """The settings timeline, test_from and calendar. `persons`: whether the table names them, so they are held out."""
    times = {name: found for name, column in columns.items() if (found := _times(column, spec)) is not None}
    series = (name for name, each in times.items() if _is_series(each, dated=columns[name].dates is not None))
    name = matches([spec.timeline], columns).get(spec.timeline) if spec.timeline else next(series, None)
    if name is not None and not persons:
        yield Decision("timeline", name, _SERIES)
        if noisy and (own := columns[name].numbers()) is not None:
            yield Decision("test_from", _start(own, spec.test_share, dated=columns[name].dates is not None), _START)
    dated = [each for each in times if columns[each].dates is not None and np.ptp(times[each]) >= _FEWEST_TIMES]
    if calendar := [each for each in dated if each == name or len(times[each]) >= _FEWEST_ROWS]:
        yield Decision("calendar", calendar, _CALENDAR)


def _times(column: Column, spec: DataSpec) -> _Times | None:
    """The known times of a column that may say when its rows happened."""
    if column.dates is not None and not _OF_BIRTH.search(column.name):
        times, clear = (
            column.dates.values()[0],
            column.dates.unclear is None and (spec.dates or not column.dates.reason),
        )
    elif column.numerals is not None and _OF_TIME.fullmatch(column.name):
        (times, wrong), clear = column.numerals.values(), column.numerals.unclear is None
        clear &= wrong is None
    else:
        return None
    known = times[~np.isnan(times)]
    return known if clear and len(known) > 0.9 * len(times) else None


def _is_series(times: _Times, *, dated: bool) -> bool:
    """Dates are a series if they are in order or have even steps. Other numbers need both."""
    steps, changes = np.diff(np.unique(times)), np.diff(times)
    if len(steps) < _FEWEST_TIMES:
        return False
    even = np.isclose(steps, np.median(steps), rtol=0.1).mean() >= _EVEN
    ordered = (changes >= 0).all() or (changes <= 0).all()
    return bool(even or ordered if dated else even and ordered)


def _start(times: _Times, share: float, *, dated: bool) -> str:
    """A round time from which on there is about this share of the rows.

    >>> _start(np.arange(1000.0), 0.2, dated=True), _start(np.arange(1950.0, 2000), 0.2, dated=False)
    ('1972-01-01', '1990')
    """
    start = RowUnits("times", times).first_held(share)
    if not dated:
        return np.format_float_positional(start, trim="-")
    starts = (np.datetime64(round(start * 86_400), "s").astype(f"M8[{unit}]").astype("M8[s]") for unit in "YMDh")
    near = (each for each in starts if (times >= each.astype(float) / 86_400).mean() <= 1.5 * share)
    return str(next(near, np.datetime64(round(start * 86_400), "s"))).removesuffix("T00:00:00")
