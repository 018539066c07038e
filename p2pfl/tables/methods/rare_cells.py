"""Keeps a regression from adding up rare cells, if the policy of a site forbids totals of single rows.

Its sums are those of products of two columns. So they, or their differences, include sums over each cell of two flags.
A column of numbers counts as a flag if one value is that of half its rows. These counts come before all such sums:

    singles     the rows of each value. They settle the columns, and so the complete rows, to which all later sums keep.
    pairs       the complete rows in each cell of each two columns

The cells of an interaction count as one more column. They are checked under every policy.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import combinations_with_replacement

import numpy as np
from msgspec.structs import replace

from p2pfl.data.site_table import Counts, SiteColumn, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.questions import AskedColumn, Enquiry, selected_rows, usual_values
from p2pfl.tables.variables.persons import persons_at

__all__ = ["ALLOW", "COUNTING", "RareCells", "cell_summand", "check_own_cells", "check_pairs", "take_singles"]

COUNTING = ("singles", "pairs")
ALLOW = "or let that site allow it with --single-rows (single_rows in its policy)"
_MAX_VALUES = 2000  # of all columns
Interactions = Sequence[Sequence[str]]


class RareCells(CourseError):
    """Sums that only a site's rule against single rows forbids. `finding` lacks the way to lift that rule."""

    def __init__(self, finding: str) -> None:
        super().__init__(f"{finding}, {ALLOW}")
        self.finding = finding


def _places(asked: AskedColumn, column: SiteColumn) -> Counts:
    """The place of each cell among the categories or usual values. Other values come after them, and missing last."""
    if asked.values is not None:
        places = column.places(asked.values)
        return np.where(places == len(asked.values), 0, places) if asked.merged else places
    places = np.column_stack([column.cells[:, None] == asked.usual, np.ones(len(column.cells), bool)]).argmax(1)
    return np.asarray(places + np.isnan(column.cells))


def _width(asked: AskedColumn) -> int:
    return len(asked.usual if asked.values is None else asked.values) + 1


def _paired(asked: Enquiry) -> list[AskedColumn]:
    return [column for column in asked.columns if _width(column) > 1]


def _joint(asked: Enquiry, interactions: Interactions) -> list[list[AskedColumn]]:
    """The columns of each interaction, unless one of them has been left out."""
    known = {each.name: each for each in asked.columns}
    return [[known[name] for name in names] for names in interactions if {*names} <= {*known}]


def _joint_places(columns: Sequence[AskedColumn], table: SiteTable) -> tuple[Counts, int]:
    """The cell of each row in an interaction, and the number of cells."""
    widths = [*map(_width, columns)]
    places = [_places(each, table.columns[each.name]) for each in columns]
    return np.asarray(np.ravel_multi_index(places, widths, mode="clip")), math.prod(widths)


def cell_summand(asked: Enquiry, table: SiteTable, interactions: Interactions = ()) -> Summand:
    """The answer of a site in either stage. For `pairs`, the table has only complete rows. Raises CourseError."""
    table = selected_rows(asked, table, "")[0]
    columns = asked.columns if asked.stage == "singles" else _paired(asked)
    found = [(_places(each, table.columns[each.name]), _width(each) + 1) for each in columns]
    if asked.stage == "singles":
        return Summand({each.name: persons_at(None, *own) for each, own in zip(columns, found, strict=True)})
    joint = _joint(asked, interactions)
    found += (_joint_places(each, table) for each in joint)
    found += [(np.full(len(table), table.place), asked.sites)] * (asked.sites > table.place)
    if sum(width for _, width in found) > _MAX_VALUES:
        raise CourseError(f"the columns have more than {_MAX_VALUES:,} categories", remedy="list some in data.drop")
    counts = {
        f"{one} {other}": persons_at(table.persons, first * width + second, height * width)
        for (one, (first, height)), (other, (second, width)) in combinations_with_replacement(enumerate(found), 2)
    }
    for at, factors in enumerate(joint, len(columns)):  # the rows in which the product is not 0
        own = (table.columns[each.name] for each in factors if each.values is None)
        numbers = [column.cells for column in own if not column.is_truth]  # a condition has a term for FALSE too
        places, width = found[at]
        counts[str(at)] = persons_at(table.persons, np.where(np.all(numbers, 0), places, width), width + 1)[:-1]
    return Summand({**counts, "rows": np.array([table.units])})


def take_singles(asked: Enquiry, total: Total, time: str) -> dict[str, bool]:
    """Settle the cells of each column. Returns whether each varies. `time` is in no product."""
    varies = {}
    for column in asked.columns:
        *named, other, missing = total.counts[column.name].tolist()
        if column.values is None:
            varies[column.name] = bool(other or np.count_nonzero(named) > 1)
            most = [value for value, rows in zip(column.usual, named, strict=True) if 2 * rows >= sum(named) + other]
            column.usual = most[: column.name != time]
        else:
            varies[column.name] = bool(named and np.count_nonzero([*named, other, missing]) > 1)
            column.merged = other < asked.min_rows
    asked.stage = "pairs"
    return varies


def check_pairs(
    asked: Enquiry,
    counts: Mapping[str, Counts],
    interactions: Interactions = (),
    where: str = "at all sites together",
    *,
    strict: bool = True,
) -> None:
    """Raise CourseError if one of the cells in the stage `pairs` is small. Unless `strict`, only interactions count."""
    least, names = asked.min_rows, [repr(each.name) for each in _paired(asked)]
    for at, factors in enumerate(_joint(asked, interactions), len(names)):
        names.append(repr(":".join(each.name for each in factors)))
        if any(cells[cells < least].any() for cells in (counts[str(at)], counts[f"{at} {at}"])):
            rare = f"course.formula has {names[-1]}, with fewer than {least} rows or persons in a cell {where}"
            raise CourseError(rare, remedy="leave this interaction out, or merge rare values")
    if not strict:
        return
    names.append("course.site_intercepts")
    rule = f"a site's policy forbids totals of single rows, but {where}, fewer than {least} rows or persons"
    if counts["rows"][0] < least:
        raise RareCells(f"{rule} have no missing cell; list columns with missing cells in data.drop")
    if small := [sorted({*map(int, key.split())}) for key, cells in counts.items() if cells[cells < least].any()]:
        columns = " together with one of ".join(names[at] for at in min(small, key=len))
        raise RareCells(f"{rule} have one value of {columns}; list a column in data.drop, merge rare values")


def check_own_cells(asked: Enquiry, table: SiteTable, time: str, interactions: Interactions = ()) -> None:
    """The same for the complete rows of a site whose sums are not masked."""
    table = selected_rows(asked, table, "")[0]
    columns = [replace(each, usual=usual_values(table.columns[each.name].cells, None, 1)) for each in asked.columns]
    columns = [each for each in columns if each.name != time]
    least = max(table.min_rows, asked.min_rows * bool(interactions))
    own = replace(asked, stage="pairs", columns=columns, min_rows=least, sites=0)
    counts = {key: np.asarray(each) for key, each in cell_summand(own, table, interactions).counts.items()}
    check_pairs(own, counts, interactions, "at this site, whose sums are not masked", strict=table.strict)
