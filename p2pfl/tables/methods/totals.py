"""Takes the answers to the questions of questions.py, one stage after the other."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from itertools import combinations_with_replacement

import msgspec
import numpy as np
from msgspec import Struct

from p2pfl.data.changes import DataChange
from p2pfl.data.names import matches
from p2pfl.data.site_table import Counts, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.methods.levels import check_codes, united_values
from p2pfl.tables.methods.publishing import ColumnTotals
from p2pfl.tables.methods.questions import (
    MAX_CATEGORIES,
    MAX_GROUPS,
    OF_OCTAVES,
    OF_PERSONS,
    AskedColumn,
    Enquiry,
    NamedColumn,
    SiteNames,
)
from p2pfl.tables.sums.method import Question, TableMethod, UnmaskedAnswer
from p2pfl.tables.variables.distribution import knots_of
from p2pfl.tables.variables.persons import PERSON
from p2pfl.text import one_line

__all__ = [
    "KnownTotals", "check_width", "decoded", "named_values", "shared_columns", "take_counts", "take_names",
    "take_products", "take_scales",
]  # fmt: skip

_UNIT_BITS, _MAX_TERMS = 32, 10_000
_CONSTANT = Fraction(1, 10**14)  # a variance below this share of the squares is their rounding error


class KnownTotals(Struct, kw_only=True):
    """All that whoever adds knows so far."""

    asked: Enquiry
    site_count: int = 0
    rows: list[int] = []
    persons: int = 0
    """0 without data.person."""
    totals: list[ColumnTotals] = []
    correlations: list[list[list[float | None]]] = []
    changes: list[DataChange] = []
    notes: list[str] = []
    told: list[tuple[str, bytes]] = []
    """During the stage `levels`: each site, and its answer in the stage `names`."""


def decoded[ToldT](told: UnmaskedAnswer, kind: type[ToldT]) -> ToldT:
    """The answer of a site. Raises CourseError if it is malformed."""
    try:
        return msgspec.msgpack.decode(told.content, type=kind)
    except msgspec.DecodeError as error:
        raise CourseError(f"{told.site} has sent a malformed answer: {error}") from error


def named_values(method: TableMethod, table: SiteTable, min_rows: int) -> list[tuple[str, str]]:
    """Each value that a site may tell in the stage `names`, with its column. That stage is the second question."""
    table, first = replace(table, strict=True), method.start()  # another site may be strict
    try:
        second = method.advance(first.state, [UnmaskedAnswer("", method.tell(first.content, table, min_rows))])
    except CourseError:  # the course would end before any value is named
        return []
    assert isinstance(second, Question), "no method ends with the names of columns"
    told = decoded(UnmaskedAnswer("", method.tell(second.content, table, min_rows)), SiteNames)
    columns = (*told.columns, *(told.whole or ()))
    found = [(each.name, str(value)) for each in columns for value in (*(each.values or each.codes), *each.usual)]
    return list(dict.fromkeys((*found, *((each.name, value) for each in told.inputs for value in each.named))))


def check_width(terms: int) -> None:
    """Raise CourseError if so many columns and categories would make the sums too large."""
    if terms > _MAX_TERMS:
        raise CourseError(f"the columns and categories are {terms:,}, more than {_MAX_TERMS:,}; list some in data.drop")


def shared_columns(sites: Sequence[Collection[str]], changes: list[DataChange]) -> list[dict[str, str]]:
    """For each site, its own name for each column that all have. Totals of others would be those of few sites."""
    found = [matches(sites[0], names) for names in sites]
    common = [name for name in sites[0] if all(name in own for own in found)]
    found = [{name: own[name] for name in common} for own in found]
    extra = {name for names, own in zip(sites, found, strict=True) for name in {*names} - {*own.values()}}
    changes += (DataChange("column_dropped", name, None, "not all sites have that name") for name in sorted(extra))
    check_width(len(common))
    return found


def take_names(
    state: KnownTotals, told: Sequence[UnmaskedAnswer], by: str = "", cuts: Mapping[str, Sequence[float]] | None = None
) -> None:
    """Unite the names of the sites' categories."""
    sites, asked = [decoded(each, SiteNames) for each in told], state.asked
    state.site_count, asked.stage = len(sites), "counts"
    asked.octaves = True
    if (least := max(site.min_rows for site in sites)) > max(1, asked.min_rows):
        asked.min_rows = least
        state.notes.append(f"the policy of a site raises min_rows to {least}")
    if asked.min_rows > 1:
        asked.stage = "spread"
    tables = [{column.name: column for column in site.columns} for site in sites]
    found = shared_columns(tables, state.changes)
    common = list(found[0])
    divider = matches([by], common).get(by) if by else None
    given = {own: (cuts or {})[name] for name, own in matches(cuts or {}, common).items()}
    for name in common:
        versions = [table[own[name]] for table, own in zip(tables, found, strict=True)]
        check_codes(name, versions)
        if name == divider:
            asked.groups = united_values(versions)
        else:
            _add_column(state, name, versions, given.get(name, ()))
    if by and not 0 < len(asked.groups) <= MAX_GROUPS:
        raise CourseError(
            f"course.by is {by!r}, which has {len(asked.groups)} values that {asked.min_rows} rows of a site "
            f"share; name a column with 1 to {MAX_GROUPS} such values"
        )
    if not asked.columns:
        raise CourseError("the sites have no column to describe in common; give their columns the same names")


def _add_column(state: KnownTotals, name: str, versions: Sequence[NamedColumn], cuts: Sequence[float]) -> None:
    kinds, values = {column.kind for column in versions}, united_values(versions)
    if len(kinds) > 1:
        kind = "categories" if "categories" in kinds else "dates"
        state.notes.append(f"column {name!r} counts as {kind}, but is empty or has other values at some sites")
    if len(values) > MAX_CATEGORIES:
        state.notes.append(f"column {name!r} has more than {MAX_CATEGORIES} categories; the later ones count as other")
    categories = values[:MAX_CATEGORIES] if "categories" in kinds else None
    usual = sorted({0.0, 1.0, *(each for column in versions for each in column.usual)})[:MAX_CATEGORIES]
    state.asked.columns.append(AskedColumn(name=name, values=categories, cuts=list(cuts), usual=usual))
    state.totals.append(ColumnTotals(date="date" in kinds))


def take_counts(state: KnownTotals, total: Total, by: str = "", *, max_pairs: int) -> None:
    """Settle the groups, and find the means. A small group would show as the difference to all rows, so none stays."""
    asked, size, least = state.asked, state.asked.size, max(1, state.asked.min_rows)
    rows: list[int] = total.counts[asked.columns[0].name].reshape(size, -1).sum(1).tolist()
    persons = total.counts.get(OF_PERSONS, np.array([sum(rows), *rows]))
    state.persons = int(persons[0]) * (OF_PERSONS in total.counts)
    members = [[group] for group in range(size - 1) if persons[1 + group] >= least]
    rest = [group for group in range(size) if [group] not in members]
    asked.groups, left = [asked.groups[group] for (group,) in members], int(_in_groups(persons, rest))
    asked.rest = left >= least
    if 0 < left < least:
        reason = f"fewer than {least} have a rare or missing value, which is too few for a group"
        state.changes.append(DataChange("rows_dropped", by, None, reason, "course.by"))
    members += [rest] * asked.rest
    if not members:
        unit = "persons" if OF_PERSONS in total.counts else "rows"
        raise CourseError(f"all sites together have fewer than {least} {unit}; lower min_rows")
    state.rows = [sum(rows[group] for group in groups) for groups in members]
    kept = [group for groups in members for group in groups]
    for column, totals in zip(asked.columns, state.totals, strict=True):
        counts = total.counts[column.name].reshape(size, -1)
        totals.counts = [counts[groups].sum(0).tolist() for groups in members]
        known = behind = int(counts[kept, :-1].sum())
        if state.persons:
            persons = total.counts[OF_PERSONS + column.name].reshape(1 + size, -1)
            totals.persons = [_in_groups(persons, groups).tolist() for groups in (kept, *members)]
            behind = totals.persons[0][-1]
        if column.values is None and behind >= least:
            mean, magnitude = (sum(total.reals[column.name][2 * group + at] for group in kept) / known for at in (0, 1))
            column.mean = float(mean)
            column.unit = 2.0 ** (math.frexp(max(float(magnitude), 2.0**-64))[1] - _UNIT_BITS)
    most = math.isqrt(max_pairs // asked.size)
    asked.stage, asked.paired = "products", [column.name for column in asked.measured[:most]]
    if len(asked.measured) > most > 0:
        state.notes.append(f"correlations are those of the first {most} columns of numbers")


def _in_groups(persons: Counts, groups: Sequence[int]) -> Counts:
    """The fewest persons that some groups can have together. `persons`: those of all groups, and then of each."""
    inside = np.isin(range(len(persons) - 1), groups)
    return np.asarray(np.maximum(persons[0] - persons[1:][~inside].sum(0), persons[1:][inside].max(0, initial=0)))


def take_products(state: KnownTotals, total: Total) -> None:
    """Find the deviations, the cells and the correlations."""
    asked, sums = state.asked, {}
    for column, totals in zip(asked.columns, state.totals, strict=True):
        if column.mean is not None:
            found = np.array(total.reals[column.name], object).reshape(asked.size, -1)
            sums[column.name] = np.vstack([found.sum(0), found])
            known = [sum(counts[:-1]) for counts in totals.counts]
            groups = zip((sum(known), *known), sums[column.name], strict=True)
            totals.moments = [_moments(count, own[:3], column.unit) for count, own in groups]
            column.mean, column.deviation = totals.moments[0]
            if asked.octaves:
                octaves, whole = total.counts[OF_OCTAVES + column.name] / PERSON, not any(c[2] for c in totals.counts)
                column.knots = knots_of(octaves, column.edges, asked.min_rows, whole=whole)
    width = len(asked.paired)
    shares = total.counts.get(OF_PERSONS, np.full(asked.size * width * width, asked.min_rows * PERSON))
    shares = shares.reshape(asked.size, width, width)
    for row in range(asked.size + 1):
        persons = (shares[row - 1] if row else shares.sum(0)) // PERSON
        counts = [total.counts[name].reshape(asked.size, width) for name in asked.paired]
        both = [(each[row - 1] if row else each.sum(0)).tolist() for each in counts]
        pairs = [sums[name][row, 3:].reshape(3, width).T.tolist() for name in asked.paired]
        matrix: list[list[float | None]] = [[None] * width for _ in range(width)]
        for one, other in combinations_with_replacement(range(width), 2):
            if both[one][other] >= max(2, asked.min_rows) and persons[one, other] >= asked.min_rows:
                value = _correlation(both[one][other], pairs[one][other], pairs[other][one])
                matrix[one][other] = matrix[other][one] = value
        state.correlations.append(matrix)
    asked.stage = "cells"


def take_scales(state: KnownTotals, told: Sequence[UnmaskedAnswer]) -> None:
    """Raise CourseError if a site doubts a unit. It need not be the odd one, so the others cannot go on without it."""
    if doubting := [each for each in told if each.content]:
        doubt = doubting[0].content
        smaller = " and ".join(each.site for each in told if each.content == doubt)
        larger = [each.site for each in told if each.content != doubt]
        sentence = f"{one_line(doubt.decode(errors='replace'))} at {smaller}"
        if len(larger) == 1 and len(told) > 2:
            sentence = f"{larger[0]} differs from all other sites: {sentence}"
        raise CourseError(sentence)
    state.asked.stage = "cells"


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
