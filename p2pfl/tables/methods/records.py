"""The records of what the agreement of the sites changes in their rows. They are published, so small counts are not."""

from collections.abc import Sequence

from p2pfl.data.changes import DataChange, DataRecord
from p2pfl.tables.regression.time_grid import TimeGrid
from p2pfl.tables.variables.design import Design

__all__ = ["OF_DROPPED", "counted", "other_values", "rounded_times", "sentences"]

OF_DROPPED = "\3"
"""The key in a sum for the rows that are left out, and their persons."""


def counted(rows: int, persons: int, least: int) -> int | None:
    """The count of a record: hidden unless `least` persons are behind it."""
    return int(rows) if persons >= least else None


def other_values(column: str, rows: int | None, least: int, counts_as: str = "other") -> DataChange:
    """The record of the rows whose category no site may name."""
    reason = f"values that no site has {max(1, least)} times count as {counts_as}"
    return DataChange("levels_merged", column, rows, reason, "data.categories")


def rounded_times(design: Design, grid: TimeGrid, total: Sequence[int] | None, *, whole: bool) -> list[DataChange]:
    """The record of times that the grid changes, if any. `total`: of `TimeGrid.rounded`; None if it is not known."""
    if (whole and grid.step == 1) if total is None else not total[0]:
        return []
    rows = None if total is None else counted(total[0], min(total[1], total[2] or total[1]), design.min_rows)
    reason = (
        f"times go up to the next multiple of {grid.step:g}{', or of a wider step for far ones' * bool(grid.parts)}"
    )
    return [DataChange("rounded", design.roles["time"].name, rows, reason, "course.step")]


def sentences(changes: Sequence[DataChange]) -> list[str]:
    """The records as the first notes of a result."""
    columns = DataRecord(changes=tuple(each for each in changes if each.kind == "column_dropped"))
    return [*columns.lines(), *(str(each) for each in changes if each.kind != "column_dropped")]
