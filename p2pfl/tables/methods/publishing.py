"""Turns the totals of one column into what `statistics` publishes of it, and compares groups and sites."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from statistics import median

import numpy as np
from msgspec import Struct

from p2pfl.data.site_table import Counts
from p2pfl.tables.methods.questions import OF_PERSONS, AskedColumn
from p2pfl.tables.summary.description import QUANTILES, ColumnPart, ColumnStatistics, SiteStatistics, SiteSummary
from p2pfl.tables.variables.distribution import cells_of, even_bins, merged_bins, quantile, upper_edge
from p2pfl.tables.variables.persons import PERSON, backed
from p2pfl.tables.variables.small_cells import HIDDEN, Count, hidden_cells, is_small, outlying, partner_of, shown_count

__all__ = [
    "ColumnTotals", "cells_and_shares", "column_notes", "compare_groups", "hide_across_sites", "published",
    "site_notes",
]  # fmt: skip

_FAR, _CHANCE = 1.0, 4.0  # a site's mean is far from the others: by so many deviations, and so many standard errors


class ColumnTotals(Struct, kw_only=True):
    """The totals of a column after the first two sums. Nothing is hidden yet."""

    date: bool = False
    counts: list[list[int]] = []
    """For each group, as in the stage `counts`."""
    moments: list[tuple[float, float]] = []
    """The mean and the deviation: first of all rows, then of each group."""
    persons: list[list[int]] = []
    """With data.person, as in the stage `counts`: first of all rows, then of each group."""
    centre: float | None = None
    """A rough one, from the stage `spread`."""

    def backed(self, least: int) -> Counts:
        """The counts of all rows and of each group, and last those with any value; small if their persons are few."""
        counts = _with_total(np.array(self.counts, np.int64))
        counts = np.column_stack([counts, counts[:, :-1].sum(1)])
        return backed(counts, self.persons or counts, least)


def _with_total(counts: Counts) -> Counts:
    return np.vstack([counts.sum(0), counts])


def cells_and_shares(counts: Mapping[str, Counts], name: str) -> Counts:
    """The total of a column in the stage `cells`, and below it the shares of persons in the same cells."""
    return np.stack([counts[name], counts.get(OF_PERSONS + name, counts[name] * PERSON)])


def published(
    asked: AskedColumn, totals: ColumnTotals, cells: Counts | None, least: int, named: int
) -> ColumnStatistics:
    """A column without its small cells. Its lists have all rows first, and then each group, even if there is only one.

    `cells`: its `cells_and_shares`, if it has a mean. `named`: the number of groups besides the rest.
    """
    counts, known = np.hsplit(totals.backed(least), [-1])
    if asked.values is not None:
        parts = [ColumnPart(kind="category", name=value, counts=[]) for value in asked.values]
        parts = _filled([*parts, ColumnPart(kind="other", counts=[])], counts, least)
        kept = [part for part in parts if part.kind != "other" or part.counts[0]]
        return ColumnStatistics(name=asked.name, kind="categories", parts=kept)
    column = ColumnStatistics(name=asked.name, kind="date" if totals.date else "number", parts=[])
    if cells is None:
        few = np.hstack([known, counts[:, -1:]])
        column.parts = _filled([ColumnPart(kind="bin", counts=[])], few, least)
        column.zeros = [HIDDEN if count else 0 for count in few[:, 0]]
        column.mean, column.deviation = [None] * len(counts), [None] * len(counts)
        column.quantiles = [[None] * len(QUANTILES) for _ in counts]
        return column
    cells = np.stack([_with_total(each.reshape(len(counts) - 1, -1)) for each in cells])
    fine, between_cuts = np.split(cells, [len(asked.edges) - 1], -1)
    _add_bins(column, asked, totals, between_cuts if asked.cuts else fine, least, named)
    _add_moments(column, asked, totals, fine, least)
    return column


def _filled(parts: Sequence[ColumnPart], counts: Counts, least: int) -> list[ColumnPart]:
    """These parts and one for the missing cells, with the counts that may be shown."""
    whole, hidden = [*parts, ColumnPart(kind="missing", counts=[])], hidden_cells(counts, least)
    for part, numbers, veils in zip(whole, counts.T.tolist(), hidden.T.tolist(), strict=True):
        part.counts = [shown_count(number, least, hidden=veil) for number, veil in zip(numbers, veils, strict=True)]
    return whole


def _add_bins(
    column: ColumnStatistics, asked: AskedColumn, totals: ColumnTotals, cells: Counts, least: int, named: int
) -> None:
    edges, judged = asked.edges, slice(1, 3) if named == 2 else slice(1)
    counts, (fine, shares) = totals.backed(least)[:, :-1], cells
    starts = list(range(fine.shape[1])) if asked.cuts else even_bins(fine[0])
    starts = merged_bins(shares[judged], starts, max(1, least) * PERSON)
    if asked.cuts:
        uppers, zero = [asked.cuts[start - 1] for start in starts[1:]], int(np.searchsorted(asked.cuts, 0.0))
    else:
        uppers = [upper_edge(fine[0], edges, start, whole=not counts[0, 2]) for start in starts[1:]]
        zero = int(cells_of(np.zeros(1), edges)[0])
    bins, persons = np.add.reduceat(fine, starts, 1), np.add.reduceat(shares, starts, 1) // PERSON
    parts = [ColumnPart(kind="bin", upper=upper, counts=[]) for upper in (*uppers, None)]
    column.parts = _filled(parts, np.hstack([backed(bins, persons, least), counts[:, -1:]]), least)
    place = int(np.searchsorted(starts, zero, side="right")) - 1
    zeros: list[int] = counts[:, 0].tolist()
    with_zero = np.array(totals.persons)[:, 0] if totals.persons else counts[:, 0]
    others: list[int] = backed(bins[:, place] - counts[:, 0], persons[:, place] - with_zero, least).tolist()
    unshown = [  # the bin with the zeros would give away the few other values in it, and the zeros a hidden bin
        count > 0 and (count < least or is_small(other, least) or (not other and shown != count))
        for count, other, shown in zip(zeros, others, column.parts[place].counts, strict=True)
    ]
    if (partner := partner_of(unshown, zeros)) is not None:
        unshown[partner] = True
    column.zeros = [shown_count(count, least, hidden=veil) for count, veil in zip(zeros, unshown, strict=True)]


def _add_moments(column: ColumnStatistics, asked: AskedColumn, totals: ColumnTotals, cells: Counts, least: int) -> None:
    """A mean is hidden if few rows decide it, and if it would give away a hidden count of a column with two values."""
    (cells, shares), edges = cells, asked.edges
    known: list[int] = totals.backed(least)[:, -1].tolist()
    elsewhere = (shares.sum(1) - shares[range(len(cells)), cells.argmax(1)]) // PERSON
    apart: list[int] = backed(cells.sum(1) - cells.max(1), elsewhere, least).tolist()
    is_flag, is_divided = np.count_nonzero(cells[0]) == 2, len(cells) > 2
    unshown = [
        asked.bounds is not None
        or is_small(known[row], least)
        or is_small(apart[row], least)
        or (is_divided and row > 0 and bool(outlying(edges[1:].repeat(cells[row]), None, least).any()))
        or (is_flag and apart[row] > 0 and any(isinstance(part.counts[row], str) for part in column.parts[:-1]))
        for row in range(len(cells))
    ]
    if (partner := partner_of(unshown, known)) is not None:
        unshown[partner] = True
    for row, (mean, deviation) in enumerate(totals.moments):
        shown = known[row] > 0 and not unshown[row]
        column.mean.append(mean if shown else None)
        column.deviation.append(deviation if shown and known[row] > 1 else None)
        places = np.searchsorted(cells[row].cumsum(), np.multiply(QUANTILES, cells[row].sum()) - 1e-9).tolist()
        inner = [
            min(share, 1 - share) * known[row] + 1e-9 >= least
            and min(shares[row, : at + 1].sum(), shares[row, at:].sum()) >= least * PERSON
            and not is_small(apart[0], least)
            for share, at in zip(QUANTILES, places, strict=True)
        ]
        column.quantiles.append(
            [
                None if not (known[row] and is_inner) else quantile(cells[row], edges, share) if deviation else mean
                for share, is_inner in zip(QUANTILES, inner, strict=True)
            ]
        )


def compare_groups(column: ColumnStatistics, rows: Sequence[int], *, weighted: bool = False) -> None:
    """Add differences and weights of evidence. `rows`: of each named group. Only published values go into them."""
    named = range(1, len(rows) + 1)
    if column.kind != "categories":
        moments = [(column.mean[group], column.deviation[group]) for group in named]
        if len(rows) > 2:  # a group without any value is not hidden
            moments = [moments[at - 1] for at in named if column.parts[-1].counts[at] != rows[at - 1]]
        column.difference = _difference([None if m is None or d is None else (m, d * d) for m, d in moments])
    for part in column.parts:
        counts = zip(part.counts[1:], rows, strict=False)
        shares = [count / size if isinstance(count, int) else None for count, size in counts]
        shares = part.shares[1 : 1 + len(rows)] if weighted else shares
        part.difference = _difference([None if share is None else (share, share * (1 - share)) for share in shares])
    if len(rows) != 2 or weighted or not all(rows):
        return
    weighed, rest = [], list(rows)
    for part in column.parts:
        first, second = part.counts[1:3]
        if isinstance(first, int) and isinstance(second, int) and (first or second):
            part.evidence = _evidence(first, second, rows)[0]
            weighed.append((first, second))
            rest = [rest[0] - first, rest[1] - second]
    weighed += [(rest[0], rest[1])] if any(rest) else []  # all other parts count as one
    is_known = any(part.evidence is not None for part in column.parts)
    column.information_value = math.fsum(_evidence(*each, rows)[1] for each in weighed) if is_known else None


def _evidence(first: float, second: float, rows: Sequence[int]) -> tuple[float, float]:
    """The weight of evidence of a part, and its term of the information value."""
    if not (first and second):  # half a row more of each keeps the weight finite
        first, second = first + 0.5, second + 0.5
    weight = math.log(second * rows[0] / (first * rows[1]))
    return weight, (second / rows[1] - first / rows[0]) * weight


def _difference(groups: Sequence[tuple[float, float] | None]) -> float | None:
    """The standardised difference of groups with these means and variances.

    None if one is hidden: that is often the group which differs most, so the others would look too balanced.
    """
    if None in groups:
        return None
    pairs = combinations((group for group in groups if group is not None), 2)
    found = [(b - a) / math.sqrt((u + v) / 2) for (a, u), (b, v) in pairs if u + v > 0]
    return None if not found else found[0] if len(groups) == 2 else max(map(abs, found))


def column_notes(column: ColumnStatistics, least: int) -> Iterator[str]:
    """Sentences about a column whose statistics are not what one would expect."""
    name = f"column {column.name!r}"
    if all(part.counts[0] == 0 for part in column.parts[:-1]):
        yield f"{name} is empty at all sites"
    elif column.kind == "categories" and column.parts[0].kind == "other":
        yield f"{name} has no value that {least} rows of a site share; if it is an id, list it in data.drop"
    elif column.kind != "categories" and column.deviation[0] == 0:
        yield f"{name} has the same value in all rows"
    elif column.kind != "categories" and column.mean[0] is None:
        yield f"the mean of {name} is hidden, because it would tell of fewer than {least} rows"


def site_notes(column: ColumnStatistics, sites: Sequence[SiteStatistics], place: int) -> Iterator[str]:
    """Sentences about the sites at which a column is empty, constant, or far from the others."""
    told = [site.columns[place] for site in sites]
    means, deviation = [each.mean for each in told if each.mean is not None], next(iter(column.deviation), None)
    for site, own in zip(sites, told, strict=True):
        where, rows = f"column {column.name!r} is", site.rows if isinstance(site.rows, int) else 0
        if rows and own.missing == rows:
            if column.parts[-1].counts[0] != sum(each.rows for each in sites if isinstance(each.rows, int)):
                yield f"{where} empty at {site.name}"
        elif own.constant is not None:
            if any(each.constant != own.constant for each in told):
                yield f"{where} always {own.constant} at {site.name}; check whether that stands for a missing value"
        elif own.mean is not None and deviation and rows and len(means) > 1:
            usual = median(means) if len(means) > 2 else sum(means) - own.mean
            if abs(own.mean - usual) >= deviation * max(_FAR, _CHANCE / math.sqrt(rows)):
                side = "higher" if own.mean > usual else "lower"
                yield f"{where} far {side} at {site.name} than at the other sites; check its unit and its coding"


def hide_across_sites(column: ColumnStatistics, sites: Sequence[SiteStatistics], place: int) -> None:
    """Hide a second site's value where the total of all sites would give away the one that a site has hidden."""
    told = [site.columns[place] for site in sites]
    if (site := _partner([column.parts[-1].counts[0], *(each.missing for each in told)], told)) is not None:
        site.missing = HIDDEN
    if column.kind == "categories":
        return
    if (site := _partner([column.zeros[0], *(each.zeros or 0 for each in told)], told)) is not None:
        site.zeros, site.mean = HIDDEN, None  # the mean of a flag tells its zeros
    sizes: list[Count] = [
        0 if own.missing == site.rows else HIDDEN if own.mean is None else site.rows
        for site, own in zip(sites, told, strict=True)
    ]
    if (site := _partner([HIDDEN if column.mean[0] is None else 1, *sizes], told)) is not None:
        site.zeros, site.mean = HIDDEN, None


def _partner(counts: Sequence[Count], told: Sequence[SiteSummary]) -> SiteSummary | None:
    """The site to hide in a line that begins with the total. One whose constant value is told anyway does not help."""
    usable = [False, *(each.constant is None for each in told)]
    sizes = [count if isinstance(count, int) and helps else 0 for count, helps in zip(counts, usable, strict=True)]
    partner = partner_of([isinstance(count, str) for count in counts], sizes)
    return None if partner is None else told[partner - 1]
