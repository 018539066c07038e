"""Statistics of the columns of all sites, before anybody trains. It asks these questions:

    names       each site names its columns; then, in those that all have, the categories that `min_rows` rows share
    levels      only for a subset: a sum that finds further frequent categories; see subset_levels.py
    screening   two sums that find extreme values; see screening.py
    counts      a sum: rows, missing cells, zeros, totals, and counts of categories
    products    a sum of products of deviations from the mean: variances and correlations
    cells       a sum of counts in 4,096 cells for each column: quantiles and bins
    sites       only with course.sites, in the same round: each site tells its own counts and means

questions.py has the answers of a site, totals.py takes them, and publishing.py hides the small cells of the result.
weighing.py has all that course.weight adds.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

import msgspec

from p2pfl.data.names import matches
from p2pfl.data.site_table import SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, CourseError, require, unknown
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.codings import compared_inputs, naming_notes
from p2pfl.tables.methods.designs import summary_rows
from p2pfl.tables.methods.noisy.statistics import NoisyStatistics
from p2pfl.tables.methods.publishing import (
    cells_and_shares,
    column_notes,
    compare_groups,
    hide_across_sites,
    published,
    site_notes,
)
from p2pfl.tables.methods.questions import (
    MAX_CATEGORIES,
    Enquiry,
    SiteNames,
    names_of,
    own_statistics,
    selected_rows,
    summand_of,
    told_scales,
)
from p2pfl.tables.methods.records import other_values, sentences
from p2pfl.tables.methods.screening import SCREENING, screening_summand, take_screening
from p2pfl.tables.methods.shifted_codes import code_ranges, shift_notes
from p2pfl.tables.methods.subset_levels import ask_levels, level_summand, take_levels
from p2pfl.tables.methods.totals import (
    KnownTotals,
    decoded,
    shared_columns,
    take_counts,
    take_names,
    take_products,
    take_scales,
)
from p2pfl.tables.methods.weighing import (
    group_weights,
    positive_rows,
    take_weights,
    weigh,
    weighted_summand,
    weights_in,
)
from p2pfl.tables.summary.description import REST, ColumnStatistics, SiteStatistics, Statistics
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.engine import table_algorithm
from p2pfl.tables.sums.method import Question, TableSettings, UnmaskedAnswer
from p2pfl.tables.variables.weights import check_weights
from p2pfl.text import name_key

__all__ = ["STATISTICS", "Describing", "StatisticsSettings"]

_ROUNDS = 4
_MAX_PAIRS = 40_000  # of columns, over all groups


@dataclass(frozen=True, slots=True, kw_only=True)
class StatisticsSettings(TableSettings):
    """The settings of `statistics` (table [course])."""

    name: str = "statistics"
    rounds: int = _ROUNDS
    """It takes 4 rounds, whatever higher number is given."""
    by: str = ""
    """A column that divides all statistics into groups, with tests and standardised differences. With two groups, also
    weights of evidence and information values."""
    sites: bool = False
    """Each site also tells its own counts, means, missing cells and zeros, unmasked, after hiding its small cells. A
    site allows it in its policy, with site_statistics."""
    cuts: dict[str, tuple[float, ...]] = field(default_factory=dict)
    """The upper edges of a column's bins, as in {age = [40, 65]}. Other columns get about ten bins of equal size."""
    weight: str = ""
    """A column of weights for means, deviations, quantiles, shares and standardised differences. There are then no
    tests or correlations. Rows with a weight of 0 are dropped."""

    def __post_init__(self) -> None:
        TableSettings.__post_init__(self)
        require(not (self.weight and self.sites), "course.sites has no weighted form; leave it or course.weight out")
        apart = not self.weight or name_key(self.weight) != name_key(self.by)
        require(apart, f"course.weight is {self.weight!r}, which is also course.by; change one")
        require(self.rounds >= _ROUNDS, f"course.rounds is {self.rounds}, but statistics takes {_ROUNDS}; leave it out")
        for name, cuts in self.cuts.items():
            rising = all(map(math.isfinite, cuts)) and all(low < high for low, high in pairwise(cuts))
            sentence = f"course.cuts.{name} is {list(cuts)}; give up to {MAX_CATEGORIES} finite numbers in rising order"
            require(rising and len(cuts) <= MAX_CATEGORIES, sentence)


class _State(KnownTotals, kw_only=True):
    agreed: bool = False  # on the columns
    weights: tuple[tuple[float, float], ...] = ()
    result: Statistics | None = None


@dataclass(frozen=True, slots=True)
class Describing:
    """The method `statistics`; see TableMethod."""

    settings: StatisticsSettings
    is_dealt: bool = False
    """See PreparedMethod."""
    data: DataSpec = field(default_factory=DataSpec)
    result = Statistics

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if the table lacks a column that the settings name."""
        by, cuts = self.settings.by, self.settings.cuts
        own = matches([by, *cuts], table.columns)
        for setting, name in [("course.by", by)] * bool(by) + [("course.cuts", name) for name in cuts]:
            if name not in own:
                raise unknown(f"{setting}: the column", name, table.columns)
            if setting == "course.cuts" and table.columns[own[name]].values is not None:
                raise ConfigError(f"course.cuts has {name!r}, which is a column of categories; leave it out")
        if weight := self.settings.weight:
            if not (found := matches([weight], table.columns)):
                raise unknown("course.weight: the column", weight, table.columns)
            has_numbers = table.columns[found[weight]].as_codes().values is None
            require(has_numbers, f"course.weight is {weight!r}, which has texts; name numbers")
            check_weights(weights_in(table, weight), weight)

    def start(self) -> Question:
        """Ask for the names of the columns."""
        return _question(_State(asked=Enquiry(stage="names", min_rows=self.settings.min_rows, named=[])))

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The share of a site in one of the sums."""
        asked = msgspec.msgpack.decode(question, type=Enquiry)
        by, weight = self.settings.by, self.settings.weight
        if asked.stage == "levels":
            return level_summand(asked, positive_rows(table, weight))
        own = (screening_summand if asked.stage in SCREENING else summand_of)(asked, positive_rows(table, weight), by)
        own = Summand({**own.counts, **code_ranges(asked, table, self.data)}, own.reals)
        if not weight:
            return own
        more = weighted_summand(asked, table, by, weight)
        return Summand({**own.counts, **more.counts}, {**own.reals, **more.reals})

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod. The counts settle the groups, and the means then change only in their last digits."""
        asked = msgspec.msgpack.decode(question, type=Enquiry)
        if asked.stage not in ("products", "cells"):
            return b""
        columns = [(each.name, each.bounds, each.unit, each.mean is None) for each in asked.columns]
        return msgspec.msgpack.encode((asked.groups, asked.rest, asked.min_rows, columns))

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod."""
        asked, weight = msgspec.msgpack.decode(question, type=Enquiry), self.settings.weight
        chosen, groups = selected_rows(asked, positive_rows(replace(table, taken=None), weight), self.settings.by)
        weights = weights_in(table, weight)[chosen.origins] if weight else None
        added = summary_rows(asked, chosen, groups, (*self.data.derive, *self.data.inputs), weights)
        # Sites tell their own means of all groups together, which only derived columns can aim at a row.
        return replace(added, is_told_alone=lambda: self.settings.sites and bool(self.data.derive))

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """The names of a site, or its own statistics if the course has them."""
        asked = msgspec.msgpack.decode(question, type=Enquiry)
        least = max(min_rows, self.settings.min_rows, asked.min_rows)
        if asked.stage == "names":
            if weight := self.settings.weight:
                table = positive_rows(table, weight)
                own = matches([weight], table.columns)[weight]
                table = replace(table, columns={name: each for name, each in table.columns.items() if name != own})
            return msgspec.msgpack.encode(names_of(table, self.settings.by, least, asked.named))
        if asked.stage == "scales":
            return told_scales(asked, table)
        if asked.stage != "sites" or not self.settings.sites:
            raise CourseError("this site tells its own statistics only in a course with course.sites")
        return msgspec.msgpack.encode(own_statistics(asked, table, self.settings.by, least))

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Take the answers of one stage, and go on to the next."""
        known = msgspec.msgpack.decode(state, type=_State)
        asked = known.asked
        if not isinstance(total, Total):
            if known.result is not None:
                return msgspec.json.encode(_with_sites(known.result, total))
            self._take_told(known, total)
        elif asked.stage == "levels":
            self._take_names(known, take_levels(known, total))
        elif asked.stage in SCREENING:
            take_screening(known, total)
        elif asked.stage == "counts":
            take_counts(known, total, self.settings.by, max_pairs=0 if self.settings.weight else _MAX_PAIRS)
            known.notes += () if self.is_dealt else shift_notes(total.counts)
        elif asked.stage == "products":
            take_products(known, total)
            if self.settings.weight:
                known.weights = take_weights(known, total, self.settings.weight)
            asked.stage = "cells" if self.is_dealt else "scales"
        else:
            known.result, asked.stage = _result(known, total, self.settings.by, self.settings.weight), "sites"
            if not self.settings.sites:
                return msgspec.json.encode(known.result)
        return _question(known)

    def _take_told(self, known: _State, told: Sequence[UnmaskedAnswer]) -> None:
        """Agree on the columns, the next time on their categories, and at last on their scales."""
        if known.asked.stage == "scales":
            take_scales(known, told)
        elif not known.agreed:
            sites = [[column.name for column in decoded(each, SiteNames).columns] for each in told]
            known.asked.named = list(shared_columns(sites, [])[0])
            known.agreed = True
        elif not ask_levels(known, told):
            self._take_names(known, told)

    def _take_names(self, known: _State, told: Sequence[UnmaskedAnswer]) -> None:
        named = [decoded(each, SiteNames) for each in told]
        known.notes += compared_inputs(named, is_dealt=self.is_dealt)
        take_names(known, told, self.settings.by, self.settings.cuts)
        if not self.is_dealt:
            known.notes += naming_notes(named)


def _question(state: _State) -> Question:
    stage, encode = state.asked.stage, msgspec.msgpack.encode
    begins = stage in ("counts", "products", "cells")
    is_sum = stage not in ("names", "scales", "sites")
    return Question(encode(state), encode(state.asked), is_sum, same_round=not begins)


def _result(state: _State, total: Total, by: str, weight: str) -> Statistics:
    asked, least = state.asked, state.asked.min_rows
    groups = [*asked.groups, *[REST] * asked.rest] if by else []
    cells = {column.name: cells_and_shares(total.counts, column.name) for column in asked.measured}
    columns = [
        published(column, totals, cells.get(column.name), least, len(asked.groups))
        for column, totals in zip(asked.columns, state.totals, strict=True)
    ]
    weights, effective_rows = group_weights(state.weights) if weight else ([], [])
    for column, own, totals in zip(columns, asked.columns, state.totals, strict=True):
        if weight:
            weigh(column, asked, own, totals, total)
        compare_groups(column, state.rows[: len(asked.groups)], weighted=bool(weight))
        _trim(column, 1 + len(groups))
        for count in (part.counts[0] for part in column.parts[1:] if part.kind == "other"):
            state.changes.append(other_values(column.name, count if isinstance(count, int) else None, least))
    means = [column.mean for column in columns if column.name in asked.paired]
    correlations = state.correlations[: 1 + len(groups)]
    for row, matrix in enumerate(correlations):
        for place in (place for place, mean in enumerate(means) if mean[row] is None):
            for other, line in enumerate(matrix):
                line[place] = matrix[place][other] = None
    notes = (note for column in columns for note in column_notes(column, least))
    return Statistics(
        min_rows=least,
        by_person=state.persons > 0,
        site_count=state.site_count,
        by=by,
        groups=groups,
        rows=[sum(state.rows), *state.rows[: len(groups)]],
        columns=columns,
        correlated=asked.paired,
        correlations=correlations,
        changes=state.changes,
        notes=[*sentences(state.changes), *state.notes, *notes],
        weight=weight,
        weights=weights[: 1 + len(groups)],
        effective_rows=effective_rows[: 1 + len(groups)],
    )


def _trim(column: ColumnStatistics, length: int) -> None:
    """Without `by`, the only group is all rows once more, and is dropped."""
    del column.zeros[length:], column.mean[length:], column.deviation[length:], column.quantiles[length:]
    for part in column.parts:
        del part.counts[length:], part.shares[length:]


def _with_sites(result: Statistics, told: Sequence[UnmaskedAnswer]) -> Statistics:
    for each in told:
        site = decoded(each, SiteStatistics)
        if len(site.columns) != len(result.columns):
            raise CourseError(f"{each.site} has told of other columns than it was asked for")
        site.name = site.name or each.site
        result.sites.append(site)
    for place, column in enumerate(result.columns):
        result.notes += site_notes(column, result.sites, place)
        hide_across_sites(column, result.sites, place)
    return result


STATISTICS = table_algorithm(
    "statistics",
    StatisticsSettings,
    lambda context: Describing(context.settings, context.is_dealt, context.data),
    NoisyStatistics,
)
"""Describes the columns of all sites before anybody trains: counts, missing cells, means, quantiles, bins and
correlations, also by group and by site. Small cells are hidden."""
