"""Gives a table the weekday and the season of the dates in `data.calendar`, as further columns of categories."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.names import matches
from p2pfl.data.specs import PARTS, DataSpec, SiteSpec, calendar_columns
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.dates import dates_of, lone_days, settle_orders
from p2pfl.errors import ConfigError

__all__ = ["PARTS", "calendar_columns", "date_parts", "with_calendar"]


def date_parts(days: npt.NDArray[np.int64]) -> dict[str, npt.NDArray[np.int64]]:
    """The place of each day since 1970 among the categories of each part.

    >>> {part: places.tolist() for part, places in date_parts(np.array([0, -1])).items()}
    {'weekday': [3, 2], 'season': [0, 11]}
    """
    months = days.astype("datetime64[D]").astype("datetime64[M]").astype(np.int64)
    return {"weekday": (days + 3) % 7, "season": months % 12}


def with_calendar(path: Path, grid: Grid, spec: DataSpec) -> Grid:
    """The table with those `calendar_columns` that it lacks. They are empty without a date. Raises ConfigError."""
    columns, own = dict(grid.columns), spec.own.names if isinstance(spec, SiteSpec) else {}
    for name in spec.calendar:
        found = matches([own.get(name, name)], grid.columns).get(own.get(name, name))
        if found is None:
            raise ConfigError(f"data.calendar has {name!r}, but {path} has no such column; add it, with dates")
        if spec.cell_uses is None and found in grid.declared and (fault := grid.declared[found].fault):
            raise ConfigError(fault)
        days = _days(path, name, grid.columns[found].cast(pl.String).str.strip_chars(), spec)
        for part, places in date_parts(np.nan_to_num(days // 1).astype(np.int64)).items():
            cells = pl.Series(PARTS[part]).gather(places).set(pl.Series(np.isnan(days)), None)
            columns.setdefault(f"{part} of {name}", cells)
    return replace(grid, columns=columns)


def _days(path: Path, name: str, cells: pl.Series, spec: DataSpec) -> npt.NDArray[np.float64]:
    gaps = cells.is_in(list(spec.missing_values)) | ~cells.str.contains(r"\d")
    cells, given = cells.set(gaps.fill_null(value=True), None), spec.dates.replace("categories", "")
    if spec.cell_uses is not None:
        return lone_days(cells, given)[0]
    if not cells.count():
        return np.full(len(cells), np.nan)
    if (dates := dates_of(cells, given)) is None:
        raise ConfigError(f"data.calendar has {name!r}, which holds no dates in {path}; write them like 2024-01-31")
    if (dates := settle_orders({name: dates}, given)[name]).unclear is not None:
        mend = f"set data.dates to {' or '.join(map(repr, dates.readings))}"
        raise ConfigError(f"{path}: the day and month of column {name!r} cannot be told apart; {mend}")
    return dates.values()[0]
