"""The part of `statistics` for course.weight. Counts stay those of rows, and decide what is hidden.

    products    also adds the weights of each group, which settle the units of the next sum
    cells       also adds the weights in each cell and category, and the weighted moments

A weighted value is shown only if its unweighted twin is, and if no few persons have most of its weight.
"""

import math
from collections.abc import Iterator, Sequence
from fractions import Fraction

import numpy as np

from p2pfl.data.changes import DataChange
from p2pfl.data.names import matches
from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total, exact_sum
from p2pfl.tables.methods.publishing import ColumnTotals, cells_and_shares
from p2pfl.tables.methods.questions import AskedColumn, Enquiry, selected_rows
from p2pfl.tables.methods.records import OF_DROPPED, counted
from p2pfl.tables.methods.totals import KnownTotals
from p2pfl.tables.summary.description import QUANTILES, ColumnStatistics
from p2pfl.tables.variables.distribution import cells_of, roundest
from p2pfl.tables.variables.persons import PERSON, persons_in
from p2pfl.tables.variables.small_cells import hidden_cells, is_small, partner_of
from p2pfl.tables.variables.weights import check_scale, check_spread, dominated, loads_of

__all__ = ["group_weights", "positive_rows", "take_weights", "weigh", "weighted_summand", "weights_in"]

_OF_WEIGHTS = "\4"
"""The key in a sum for the weights of the groups, and the prefix of those of a column."""
_TOTAL_BITS = 52  # of all weights in their unit, so that floats add them exactly


def weights_in(table: SiteTable, weight: str) -> Numbers:
    """The cells of the column that course.weight names."""
    return table.columns[matches([weight], table.columns)[weight]].as_codes().cells


def positive_rows(table: SiteTable, weight: str) -> SiteTable:
    """The rows that have a weight above 0; all rows in a course without weights."""
    return table.take(weights_in(table, weight) > 0) if weight else table


def weighted_summand(asked: Enquiry, table: SiteTable, by: str, weight: str) -> Summand:
    """All that weights add to a site's answer. `table`: all its rows. Raises CourseError."""
    if asked.stage not in ("products", "cells"):
        return Summand()
    dropped = ~(weights_in(table, weight) > 0)
    positive = positive_rows(table, weight)
    chosen, groups = selected_rows(asked, positive, by)
    weights = weights_in(positive, weight)[np.isin(positive.origins, chosen.origins)]
    both = weights, loads_of(weights, chosen.persons)
    if asked.stage == "products":
        sums = [exact_sum(each[groups == at], weight) for each in (*both, weights**2) for at in range(asked.size)]
        return Summand({OF_DROPPED: [int(dropped.sum()), persons_in(table.persons, dropped)]}, {_OF_WEIGHTS: sums})
    if asked.weight_units is None:
        raise CourseError("the question lacks the units of the weights")
    whole = [np.ceil(each / unit) for each, unit in zip(both, asked.weight_units, strict=True)]
    if not all(each.sum() < 2.0 ** (_TOTAL_BITS + 1) for each in whole):
        raise CourseError("the units of the question do not suit the weights of this site")
    counts, reals = {}, {}
    for column in (each for each in asked.columns if each.values is not None or each.mean is not None):
        places, width = _places(column, chosen)
        tallies = [np.bincount(groups * width + places, each, asked.size * width) for each in whole]
        counts[_OF_WEIGHTS + column.name] = np.concatenate(tallies).astype(np.int64)
        if column.values is None:
            reals[_OF_WEIGHTS + column.name] = list(_moment_sums(column, chosen, weights, groups, asked.size))
    return Summand(counts, reals)


def _places(asked: AskedColumn, table: SiteTable) -> tuple[Counts, int]:
    """The category or cell of each row, and their number. The last is for missing values."""
    column = table.columns[asked.name]
    if asked.values is not None:
        return column.places(asked.values), len(asked.values) + 2
    edges = asked.edges
    return np.where(np.isnan(column.cells), len(edges) - 1, cells_of(column.cells, edges)), len(edges)


def _moment_sums(
    asked: AskedColumn, table: SiteTable, weights: Numbers, groups: Counts, size: int
) -> Iterator[Fraction]:
    """For each group, the weighted sums of 1, of the standardised values and of their squares."""
    cells = asked.added(table.columns[asked.name].cells)
    apart = (cells - (asked.mean or 0.0)) / (asked.deviation or 1.0)
    for group in range(size):
        rows = (groups == group) & ~np.isnan(cells)
        yield from (exact_sum(weights[rows] * each, asked.name) for each in (1.0, apart[rows], apart[rows] ** 2))


def take_weights(state: KnownTotals, total: Total, weight: str) -> tuple[tuple[float, float], ...]:
    """Settle the units. Returns the sums of weights and of their squares in each group. Raises CourseError."""
    asked = state.asked
    weights, loads, squares = np.array(total.reals[_OF_WEIGHTS], np.float64).reshape(3, -1)
    check_scale(squares.min(), weight)
    check_spread(weights, loads, asked.min_rows)
    asked.weight_units = _unit(math.fsum(weights)), _unit(math.fsum(loads))
    rows, persons = total.counts[OF_DROPPED].tolist()
    if rows:
        count = counted(rows, persons, asked.min_rows)
        state.changes.append(DataChange("rows_dropped", None, count, "the weight is missing or 0", "course.weight"))
    return tuple(zip(weights.tolist(), squares.tolist(), strict=True))


def _unit(total: float) -> float:
    return math.ldexp(1.0, math.frexp(total)[1] - _TOTAL_BITS)


def group_weights(sums: Sequence[tuple[float, float]]) -> tuple[list[float], list[float]]:
    """The weight and Kish's effective size of all rows, and then of each group. `sums`: from `take_weights`."""
    weights, squares = _all_first(np.array(sums)).T
    return weights.tolist(), (weights * weights / squares).tolist()


def _all_first(sums: Numbers) -> Numbers:
    return np.concatenate([sums.sum(0, keepdims=True), sums])


def weigh(column: ColumnStatistics, asked: Enquiry, own: AskedColumn, totals: ColumnTotals, total: Total) -> None:
    """Give a `published` column its weighted shares, or replace its means, deviations and quantiles."""
    if own.values is None and own.mean is None:
        return
    assert asked.weight_units is not None, "`take_weights` runs first"
    tallies = total.counts[_OF_WEIGHTS + own.name].reshape(2, asked.size, -1)
    weights, loads = (
        _all_first(np.asarray(each * unit, np.float64)) for each, unit in zip(tallies, asked.weight_units, strict=True)
    )
    counts = totals.backed(asked.min_rows)
    if own.values is not None:
        _add_shares(column, counts[:, :-1], weights, loads, asked.min_rows)
        return
    unshown = _unshown_means(column, counts, weights, loads, asked.min_rows)
    moments = _all_first(np.array(total.reals[_OF_WEIGHTS + own.name], object).reshape(-1, 3))
    edges = own.edges
    shares = _all_first(cells_and_shares(total.counts, own.name)[1].reshape(asked.size, -1))[:, : len(edges) - 1]
    for row, known in enumerate(counts[:, -1].tolist()):
        is_constant = totals.moments[row][1] == 0
        if unshown[row]:
            column.mean[row] = column.deviation[row] = None
        elif column.mean[row] is not None and not is_constant:
            column.mean[row], column.deviation[row] = _moments(own, moments[row].tolist(), known)
        for at, share in enumerate(QUANTILES):
            if column.quantiles[row][at] is not None and not is_constant:
                column.quantiles[row][at] = _quantile(weights[row, :-1], shares[row], edges, share, asked.min_rows)


def _add_shares(column: ColumnStatistics, counts: Counts, weights: Numbers, loads: Numbers, least: int) -> None:
    """A share that is hidden needs partners, as a count does. Those of the hidden counts serve for their shares."""
    hidden = hidden_cells(counts, least) | hidden_cells(np.where(dominated(weights, loads, least), 1, counts), least)
    shares = weights / weights.sum(1, keepdims=True)
    for place, part in enumerate(column.parts):
        at = -1 if part.kind == "missing" else place  # an empty "other" is no part
        part.shares = [
            None if veil else share for share, veil in zip(shares[:, at].tolist(), hidden[:, at], strict=True)
        ]


def _unshown_means(
    column: ColumnStatistics, counts: Counts, weights: Numbers, loads: Numbers, least: int
) -> list[bool]:
    """The weighted means to hide, of all rows and of each group."""
    known: list[int] = counts[:, -1].tolist()
    unshown = []
    for row, (own, load) in enumerate(zip(weights[:, :-1], loads[:, :-1], strict=True)):
        # The mean of a flag tells the weight of either value.
        usual = np.arange(len(own)) == own.argmax()
        sets = [own > 0, ~usual, usual] if np.count_nonzero(own) == 2 else [own > 0, ~usual]
        is_dominated = any(dominated(own[each].sum(), load[each].sum(), least) for each in sets)
        unshown.append(known[row] > 0 and (column.mean[row] is None or is_dominated))
    # The means of the groups and that of all rows together tell the weight of the rows without a value.
    few_missing = any(is_small(each, least) for each in counts[:, -2].tolist())
    if len(known) > 2 and (few_missing or dominated(weights[:, -1], loads[:, -1], least).any()):
        unshown[0] = True
    elif (partner := partner_of(unshown, known)) is not None:
        unshown[partner] = True
    return unshown


def _moments(asked: AskedColumn, sums: list[Fraction], rows: int) -> tuple[float, float]:
    """The weighted mean, and the deviation as by `svyvar` of R's survey."""
    weight, first, second = sums
    variance = max(0.0, float(second / weight - (first / weight) ** 2)) * rows / (rows - 1)
    return (asked.mean or 0.0) + asked.deviation * float(first / weight), asked.deviation * math.sqrt(variance)


def _quantile(weights: Numbers, persons: Numbers, edges: Numbers, share: float, least: int) -> float | None:
    """The lowest value with this share of the weight at or below it; None without `least` persons on each side."""
    below = np.cumsum(weights)
    cell = int(np.searchsorted(below, share * below[-1] * (1 - 1e-9)))
    if min(persons[: cell + 1].sum(), persons[cell:].sum()) < least * PERSON:
        return None
    return roundest(edges[cell], edges[cell + 1])
