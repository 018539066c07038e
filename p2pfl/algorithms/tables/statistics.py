"""Statistics of the columns of all sites, before anybody trains. It asks these questions:

    names       each site names its columns, and the categories that `min_rows` of its rows share
    counts      a sum: rows, missing cells, zeros, totals, and counts of categories
    products    a sum of products of deviations from the mean: variances and correlations
    cells       a sum of counts in 4,096 cells for each column: quantiles and bins
    sites       only with course.sites, in the same round: each site tells its own counts and means

questions.py has the answers of a site, and publishing.py hides the small cells of the result.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import combinations_with_replacement, pairwise
from typing import TypeVar

import msgspec
import numpy as np
from msgspec import Struct

from p2pfl.algorithms.tables.publishing import (
    ColumnTotals,
    column_notes,
    compare_groups,
    hide_across_sites,
    published,
    site_notes,
)
from p2pfl.algorithms.tables.questions import (
    MAX_CATEGORIES,
    MAX_GROUPS,
    AskedColumn,
    Enquiry,
    NamedColumn,
    SiteNames,
    names_of,
    own_statistics,
    summand_of,
)
from p2pfl.data.names import in_order, listed, matches, value_key
from p2pfl.errors import ConfigError, CourseError, require, unknown
from p2pfl.learn.columns.description import ColumnStatistics, SiteStatistics, Statistics
from p2pfl.learn.columns.site_table import SiteTable
from p2pfl.privacy.protocols.exact import Summand, Total
from p2pfl.rounds.sums.engine import table_algorithm
from p2pfl.rounds.sums.method import Question, TableSettings, Told

__all__ = ["STATISTICS", "Describing", "StatisticsSettings"]

ToldT = TypeVar("ToldT")
_ROUNDS = 4
_MAX_PAIRS = 40_000  # of columns, over all groups
_UNIT_BITS = 32
_CONSTANT = Fraction(1, 10**14)  # a variance below this share of the squares is their rounding error
_REST = "other or missing"


@dataclass(frozen=True, slots=True, kw_only=True)
class StatisticsSettings(TableSettings):
    """The settings of `statistics` (table [course])."""

    name: str = "statistics"
    rounds: int = _ROUNDS
    """It takes 4 rounds, whatever higher number is given."""
    by: str = ""
    """A column that divides all statistics into groups, with standardised differences. With two groups, also weights of
    evidence and information values."""
    sites: bool = False
    """Each site also tells its own counts, means, missing cells and zeros, unmasked, after hiding its small cells. A
    site allows it in its policy, with site_statistics."""
    cuts: dict[str, tuple[float, ...]] = field(default_factory=dict)
    """The upper edges of a column's bins, as in {age = [40, 65]}. Other columns get about ten bins of equal size."""

    def __post_init__(self) -> None:
        TableSettings.__post_init__(self)
        require(self.rounds >= _ROUNDS, f"course.rounds is {self.rounds}, but statistics takes {_ROUNDS}; leave it out")
        for name, cuts in self.cuts.items():
            rising = all(map(math.isfinite, cuts)) and all(low < high for low, high in pairwise(cuts))
            sentence = f"course.cuts.{name} is {list(cuts)}; give up to {MAX_CATEGORIES} finite numbers in rising order"
            require(rising and len(cuts) <= MAX_CATEGORIES, sentence)


class _State(Struct, kw_only=True):
    """All that whoever adds knows so far."""

    asked: Enquiry
    site_count: int = 0
    rows: list[int] = []
    totals: list[ColumnTotals] = []
    correlations: list[list[list[float | None]]] = []
    notes: list[str] = []
    result: Statistics | None = None


@dataclass(frozen=True, slots=True)
class Describing:
    """The method `statistics`; see TableMethod."""

    settings: StatisticsSettings

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if the table lacks a column that the settings name."""
        by, cuts = self.settings.by, self.settings.cuts
        own = matches([by, *cuts], table.columns)
        for setting, name in [("course.by", by)] * bool(by) + [("course.cuts", name) for name in cuts]:
            if name not in own:
                raise unknown(f"{setting}: the column", name, table.columns)
            if setting == "course.cuts" and table.columns[own[name]].values is not None:
                raise ConfigError(f"course.cuts has {name!r}, which is a column of categories; leave it out")

    def start(self) -> Question:
        """Ask for the names."""
        return _question(_State(asked=Enquiry(stage="names", min_rows=self.settings.min_rows)))

    def answer(self, question: bytes, table: SiteTable) -> Summand:
        """The share of a site in one of the three sums."""
        return summand_of(msgspec.msgpack.decode(question, type=Enquiry), table, self.settings.by)

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """The names of a site, or its own statistics if the course has them."""
        asked = msgspec.msgpack.decode(question, type=Enquiry)
        least = max(min_rows, self.settings.min_rows, asked.min_rows)
        if asked.stage == "names":
            return msgspec.msgpack.encode(names_of(table, self.settings.by, least))
        if asked.stage != "sites" or not self.settings.sites:
            raise CourseError("this site tells its own statistics only in a course with course.sites")
        return msgspec.msgpack.encode(own_statistics(asked, table, self.settings.by, least))

    def advance(self, state: bytes, total: Total | Sequence[Told]) -> Question | bytes:
        """Take the answers of one stage, and go on to the next."""
        known = msgspec.msgpack.decode(state, type=_State)
        asked = known.asked
        if not isinstance(total, Total):
            if known.result is not None:
                return msgspec.json.encode(_with_sites(known.result, total))
            _take_names(known, total, self.settings)
        elif asked.stage == "counts":
            _take_counts(known, total, self.settings.by)
        elif asked.stage == "products":
            _take_products(known, total)
        else:
            known.result, asked.stage = _result(known, total, self.settings.by), "sites"
            if not self.settings.sites:
                return msgspec.json.encode(known.result)
        return _question(known)

    def check_result(self, result: bytes) -> None:
        """Raise msgspec.DecodeError unless this is a whole `Statistics`."""
        msgspec.json.decode(result, type=Statistics)


def _question(state: _State) -> Question:
    stage, encode = state.asked.stage, msgspec.msgpack.encode
    return Question(encode(state), encode(state.asked), stage not in ("names", "sites"), same_round=stage == "sites")


def _decoded(told: Told, kind: type[ToldT]) -> ToldT:
    try:
        return msgspec.msgpack.decode(told.content, type=kind)
    except msgspec.DecodeError as error:
        raise CourseError(f"{told.site} has sent a malformed answer: {error}") from error


def _take_names(state: _State, told: Sequence[Told], settings: StatisticsSettings) -> None:
    """Unite the names. A column that some site lacks is left out, as its totals would be those of few sites."""
    sites, asked = [_decoded(each, SiteNames) for each in told], state.asked
    state.site_count, asked.stage = len(sites), "counts"
    if (least := max(site.min_rows for site in sites)) > max(1, asked.min_rows):
        asked.min_rows = least
        state.notes.append(f"the policy of a site raises min_rows to {least}")
    tables = [{column.name: column for column in site.columns} for site in sites]
    found = [matches(tables[0], table) for table in tables]
    common = [name for name in tables[0] if all(name in own for own in found)]
    used = [{own[name] for name in common} for own in found]
    if extra := sorted({name for table, names in zip(tables, used, strict=True) for name in table.keys() - names}):
        state.notes.append(f"these columns are left out, because some sites do not have them: {listed(extra)}")
    divider = matches([settings.by], common).get(settings.by) if settings.by else None
    cuts = {own: settings.cuts[name] for name, own in matches(settings.cuts, common).items()}
    for name in common:
        versions = [table[own[name]] for table, own in zip(tables, found, strict=True)]
        if name == divider:
            asked.groups = _united(versions)
        else:
            _add_column(state, name, versions, cuts.get(name, ()))
    if settings.by and not 0 < len(asked.groups) <= MAX_GROUPS:
        raise CourseError(
            f"course.by is {settings.by!r}, which has {len(asked.groups)} values that {asked.min_rows} rows of a site "
            f"share; name a column with 1 to {MAX_GROUPS} such values"
        )
    if not asked.columns:
        raise CourseError("the sites have no column to describe in common; give their columns the same names")


def _united(versions: Sequence[NamedColumn]) -> list[str]:
    spellings = sorted((value for column in versions for value in column.values), reverse=True)
    return in_order({value_key(value): value for value in spellings}.values())


def _add_column(state: _State, name: str, versions: Sequence[NamedColumn], cuts: Sequence[float]) -> None:
    kinds, values = {column.kind for column in versions}, _united(versions)
    if len(kinds) > 1:
        kind = "categories" if "categories" in kinds else "dates"
        state.notes.append(f"column {name!r} counts as {kind}, but is empty or has other values at some sites")
    if len(values) > MAX_CATEGORIES:
        state.notes.append(f"column {name!r} has more than {MAX_CATEGORIES} categories; the later ones count as other")
    categories = values[:MAX_CATEGORIES] if "categories" in kinds else None
    state.asked.columns.append(AskedColumn(name=name, values=categories, cuts=list(cuts)))
    state.totals.append(ColumnTotals(date="date" in kinds))


def _take_counts(state: _State, total: Total, by: str) -> None:
    """Settle the groups, and find the means. A small group would show as the difference to all rows, so none stays."""
    asked, size, least = state.asked, state.asked.size, max(1, state.asked.min_rows)
    rows: list[int] = total.counts[asked.columns[0].name].reshape(size, -1).sum(1).tolist()
    members = [[group] for group in range(size - 1) if rows[group] >= least]
    rest = [group for group in range(size) if [group] not in members]
    asked.groups, left = [asked.groups[group] for (group,) in members], sum(rows[group] for group in rest)
    asked.rest = left >= least
    if 0 < left < least:
        state.notes.append(f"fewer than {least} rows have a rare or missing value of {by!r}; they are left out")
    members += [rest] * asked.rest
    if not members:
        raise CourseError(f"all sites together have fewer than {least} rows; lower min_rows")
    state.rows = [sum(rows[group] for group in groups) for groups in members]
    kept = [group for groups in members for group in groups]
    for column, totals in zip(asked.columns, state.totals, strict=True):
        counts = total.counts[column.name].reshape(size, -1)
        totals.counts = [counts[groups].sum(0).tolist() for groups in members]
        if column.values is None and (known := int(counts[kept, :-1].sum())) >= least:
            mean, magnitude = (sum(total.reals[column.name][2 * group + at] for group in kept) / known for at in (0, 1))
            column.mean = float(mean)
            column.unit = 2.0 ** (math.frexp(max(float(magnitude), 2.0**-64))[1] - _UNIT_BITS)
    most = math.isqrt(_MAX_PAIRS // asked.size)
    asked.stage, asked.paired = "products", [column.name for column in asked.measured[:most]]
    if len(asked.measured) > most:
        state.notes.append(f"correlations are those of the first {most} columns of numbers")


def _take_products(state: _State, total: Total) -> None:
    asked, sums = state.asked, {}
    for column, totals in zip(asked.columns, state.totals, strict=True):
        if column.mean is not None:
            found = np.array(total.reals[column.name], object).reshape(asked.size, -1)
            sums[column.name] = np.vstack([found.sum(0), found])
            known = [sum(counts[:-1]) for counts in totals.counts]
            groups = zip((sum(known), *known), sums[column.name], strict=True)
            totals.moments = [_moments(count, own[:3], column.unit) for count, own in groups]
            column.mean, column.deviation = totals.moments[0]
    width = len(asked.paired)
    for row in range(asked.size + 1):
        counts = [total.counts[name].reshape(asked.size, width) for name in asked.paired]
        both = [(each[row - 1] if row else each.sum(0)).tolist() for each in counts]
        pairs = [sums[name][row, 3:].reshape(3, width).T.tolist() for name in asked.paired]
        matrix: list[list[float | None]] = [[None] * width for _ in range(width)]
        for one, other in combinations_with_replacement(range(width), 2):
            if both[one][other] >= max(2, asked.min_rows):
                value = _correlation(both[one][other], pairs[one][other], pairs[other][one])
                matrix[one][other] = matrix[other][one] = value
        state.correlations.append(matrix)
    asked.stage = "cells"


def _moments(count: int, sums: Sequence[Fraction], unit: float) -> tuple[float, float]:
    """The mean and the deviation, from the sums of values, of their distances from a centre, and of its squares."""
    values, apart, squares = sums
    variance = max(0.0, float((squares - apart * apart / count) / (count - 1))) if count > 1 else 0.0
    return float(values / max(1, count)) * unit, math.sqrt(variance) * unit


def _correlation(count: int, one: Sequence[Fraction], other: Sequence[Fraction]) -> float | None:
    """Pearson's coefficient. Each column has the sums of the products, of its values and of their squares."""
    spreads = [squares - values * values / count for _, values, squares in (one, other)]
    if spreads[0] <= _CONSTANT * one[2] or spreads[1] <= _CONSTANT * other[2]:
        return None
    return max(-1.0, min(1.0, (one[0] - one[1] * other[1] / count) / math.sqrt(spreads[0] * spreads[1])))


def _result(state: _State, total: Total, by: str) -> Statistics:
    asked, least = state.asked, state.asked.min_rows
    groups = [*asked.groups, *[_REST] * asked.rest] if by else []
    columns = [
        published(column, totals, total.counts.get(column.name), least, len(asked.groups))
        for column, totals in zip(asked.columns, state.totals, strict=True)
    ]
    for column in columns:
        compare_groups(column, state.rows[: len(asked.groups)])
        _trim(column, 1 + len(groups))
    means = [column.mean for column in columns if column.name in asked.paired]
    correlations = state.correlations[: 1 + len(groups)]
    for row, matrix in enumerate(correlations):
        for place in (place for place, mean in enumerate(means) if mean[row] is None):
            for other, line in enumerate(matrix):
                line[place] = matrix[place][other] = None
    return Statistics(
        min_rows=least,
        site_count=state.site_count,
        by=by,
        groups=groups,
        rows=[sum(state.rows), *state.rows[: len(groups)]],
        columns=columns,
        correlated=asked.paired,
        correlations=correlations,
        notes=[*state.notes, *(note for column in columns for note in column_notes(column, least))],
    )


def _trim(column: ColumnStatistics, length: int) -> None:
    """Without `by`, the only group is all rows once more, and is dropped."""
    del column.zeros[length:], column.mean[length:], column.deviation[length:], column.quantiles[length:]
    for part in column.parts:
        del part.counts[length:]


def _with_sites(result: Statistics, told: Sequence[Told]) -> Statistics:
    for each in told:
        site = _decoded(each, SiteStatistics)
        if len(site.columns) != len(result.columns):
            raise CourseError(f"{each.site} has told of other columns than it was asked for")
        site.name = site.name or each.site
        result.sites.append(site)
    for place, column in enumerate(result.columns):
        result.notes += site_notes(column, result.sites, place)
        hide_across_sites(column, result.sites, place)
    return result


STATISTICS = table_algorithm("statistics", StatisticsSettings, Describing)
"""Describes the columns of all sites before anybody trains: counts, missing cells, means, quantiles, bins and
correlations, also by group and by site. Small cells are hidden."""
