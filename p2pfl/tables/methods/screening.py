"""Finds the columns whose mean and deviation would tell of a few extreme values, before any value is added.

    spread      a sum of rounded centres and spreads, for which each site leaves out its own extreme values
    extremes    a sum of the rows beyond the bounds that follow from these

A column keeps its bounds if some rows lie beyond them, and fewer than `min_rows` even come near. All later sums of its
values take the centre in their place. A flag with three ones is such a column, too.
"""

import math
from fractions import Fraction
from typing import Literal

import numpy as np

from p2pfl.data.site_table import SiteTable
from p2pfl.sums.protocols.exact import Summand, Total, exact_sum
from p2pfl.tables.methods.questions import Enquiry, selected_rows
from p2pfl.tables.methods.totals import KnownTotals
from p2pfl.tables.variables.persons import persons_in
from p2pfl.tables.variables.small_cells import FAR, coarse, outlying

__all__ = ["SCREENING", "screening_summand", "take_screening"]

SCREENING = ("spread", "extremes")
_NEAR = 0.25  # of the way from the centre to a bound
_PRECISION = 2.0**-60  # of a centre that has been through a sum


def screening_summand(asked: Enquiry, table: SiteTable, by: str = "") -> Summand:
    """The answer of a site in either stage. Raises CourseError."""
    table, counts, reals = selected_rows(asked, table, by)[0], {}, {}
    for column in asked.columns:
        name, cells = column.name, table.columns[column.name].cells
        if asked.stage == "spread" and column.values is None:
            reals[name] = _spread(name, table, max(asked.min_rows, table.min_rows))
        elif column.bounds is not None:
            near = np.abs(cells - sum(column.bounds) / 2) > _NEAR * (column.bounds[1] - column.bounds[0]) / 2
            counts[name] = [persons_in(table.persons, rows) for rows in (column.is_beyond(cells), near)]
    return Summand(counts, reals)


def _spread(name: str, table: SiteTable, least: int) -> list[Fraction]:
    """The number of persons with a value, and its products with their centre and their spread."""
    known = SiteTable({name: table.columns[name]}, persons=table.persons).take(~np.isnan(table.columns[name].cells))
    if known.units < max(1, least):
        return [Fraction(0)] * 3
    values = known.columns[name].cells[~outlying(known.columns[name].cells, known.persons, least)]
    mean = values[0] + float(exact_sum(values - values[0], name) / len(values))
    deviation = math.sqrt(math.fsum(np.square(values - mean)) / len(values))
    return [known.units * Fraction(each) for each in (1, *coarse(mean, deviation))]


def take_screening(state: KnownTotals, total: Total, then: Literal["singles", "counts"] = "counts") -> None:
    """Propose bounds, or keep those that are needed and go on to the stage `then`."""
    asked = state.asked
    for column, totals in zip(asked.columns, state.totals, strict=True):
        if asked.stage == "extremes" and column.bounds is not None:
            beyond, near = total.counts[column.name].tolist()
            column.bounds = column.bounds if beyond and near < asked.min_rows else None
        elif column.name in total.reals and total.reals[column.name][0]:
            persons, centres, spreads = total.reals[column.name]
            totals.centre, reach = float(centres / persons), FAR * spreads / math.sqrt(persons) + _PRECISION
            column.bounds = totals.centre - reach, totals.centre + reach
    asked.stage = "extremes" if asked.stage == "spread" else then
