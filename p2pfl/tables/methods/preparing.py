"""The first round of each method that learns from tables. The sites agree on their columns, by these questions:

    columns     each site names its columns; only those that all have are used
    names       each site names the categories that `min_rows` of its rows share, also in the columns that
                expressions read; see codings.py
    levels      only for a subset: a sum that finds further frequent categories; see subset_levels.py
    screening   two sums that find extreme values; see screening.py
    rare cells  for a regression with interactions, or with a site that forbids single rows: two sums; see rare_cells.py
    counts      a sum: missing cells, totals, counts of categories and of codings; see codings.py
    products    a sum of squared deviations from the mean
    scales      each site names a column that may have another unit
    cells       only for a method that wants bins: a sum of counts in 4,096 cells for each column

The outcome is a `Design`. The method's `TableLearner` takes over from there.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.changes import DataChange
from p2pfl.data.expressions.formula import Formula, read_formula
from p2pfl.data.expressions.levels import known_values
from p2pfl.data.names import in_order, listed, matches
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, CourseError, require, unknown
from p2pfl.rounds.algorithm import Algorithm, SeatContext
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.codings import (
    check_coding,
    check_column_names,
    check_named_values,
    codings_of,
    compared_inputs,
)
from p2pfl.tables.methods.levels import check_event
from p2pfl.tables.methods.publishing import ColumnTotals, cells_and_shares
from p2pfl.tables.methods.questions import AskedColumn, Enquiry, SiteNames, names_of, summand_of, told_scales
from p2pfl.tables.methods.rare_cells import COUNTING, cell_summand, check_own_cells, check_pairs, take_singles
from p2pfl.tables.methods.records import OF_DROPPED, counted, other_values, sentences
from p2pfl.tables.methods.screening import SCREENING, screening_summand, take_screening
from p2pfl.tables.methods.shifted_codes import code_ranges, shift_notes
from p2pfl.tables.methods.subset_levels import ask_levels, level_summand, take_levels
from p2pfl.tables.methods.totals import (
    KnownTotals,
    check_width,
    decoded,
    shared_columns,
    take_counts,
    take_names,
    take_products,
    take_scales,
)
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.engine import table_algorithm
from p2pfl.tables.sums.method import Question, TableSettings, UnmaskedAnswer
from p2pfl.tables.sums.noisy import BoundedMethod
from p2pfl.tables.variables.design import Design, Feature, is_stratum
from p2pfl.tables.variables.distribution import even_cuts
from p2pfl.tables.variables.persons import PERSON, persons_in
from p2pfl.text import name_key

__all__ = ["PreparedMethod", "TableLearner", "Wanted", "learning_algorithm"]

_PREPARING, _LEARNING = b"p", b"l"  # the first byte of each question and state
_MAX_NUMBERED = 20  # classes
_MAX_UNNAMED = 0.5  # the share of rows whose class or category is too rare to be named


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The columns that a method needs."""

    label: Literal["task", "auto", "classes", "outcomes", "number", "none"] = "task"
    """The reading of `data.label`. `task`: as `data.task` says. `auto`: the same, but more than two different numbers
    are a quantity. `classes`: two of them. `outcomes`: two or more."""
    time: bool = False
    """Whether `data.time` has the role "time"."""
    roles: Mapping[str, str] = field(default_factory=dict)
    """The column that the setting course.ROLE names, if any. That of "by" has categories, the others numbers."""
    features: bool = True
    bins: int = 0
    """The most bins of a feature of numbers; 0: no cuts are needed."""
    products: bool = False
    """Whether it adds products of columns over the complete rows, as a regression does."""
    by_site: bool = False
    """Whether the site is one of these columns."""
    fills: bool = False
    """Whether a missing number counts as the mean."""


class TableLearner(ABC):
    """A method that begins when the sites have agreed on their columns. It is pure, like a `TableMethod`."""

    result: ClassVar[type]
    """The type as which its result can be decoded."""
    wanted = Wanted()

    @property
    def formula(self) -> Formula:
        """The meaning of course.formula; empty for a method without one."""
        return read_formula("")

    @property
    def infers_event(self) -> bool:
        """Whether the order of the label's two values decides which one is the event."""
        return False

    def most_bins(self, rows: int, least: int) -> int:
        """The bins of a feature once the rows or persons of all sites and the highest `min_rows` are known."""
        return self.wanted.bins

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:  # noqa: B027 - most methods need no check
        """Raise ConfigError if a site's table does not suit. `columns`: its names for "label" and the other roles."""

    @abstractmethod
    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """The first question. `counts` are exact totals for each column, which must not be published.

        For categories: the rows of each, of other values, and missing. For numbers: zeros, other whole numbers,
        fractions, and missing.
        """

    @abstractmethod
    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The share of one site in a sum."""

    @abstractmethod
    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """The next question, or the result as a JSON object."""

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod. Empty if the method does not show its design."""
        return b""

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod. Only a method that gives a `design_key` is asked for this."""
        raise CourseError("this method shows no design")


class _SiteColumns(Struct):
    """The answer in the stage `columns`."""

    names: list[str]
    classes: bool  # whether its labels can be classes
    strict: bool
    truths: list[str]  # the conditions and logical columns of a formula


class _Preparation(Struct, kw_only=True):
    """A question. Without an enquiry, it asks for the names of the columns."""

    features: list[str] = []
    classes: bool = False
    guarded: bool = False  # whether rare cells are counted, and sums keep to the complete rows
    enquiry: Enquiry | None = None


class _Prepared(Struct, kw_only=True):
    """All that whoever adds knows so far."""

    features: list[str] = []
    classes: bool = False
    strict: bool = False  # whether any site is
    guarded: bool = False
    truths: list[str] = []
    guessed: list[str] = []  # numbered classes that no site has named
    known: KnownTotals | None = None


@dataclass(frozen=True, slots=True)
class PreparedMethod:
    """A learner with its first round; see TableMethod."""

    learner: TableLearner
    settings: TableSettings
    data: DataSpec = field(default_factory=DataSpec)
    seed: int = 0
    is_dealt: bool = False
    """Whether all rows come from one table. Sites that have different values then still have one coding."""

    @property
    def result(self) -> type:
        """That of the learner."""
        return self.learner.result

    @property
    def _roles(self) -> dict[str, str]:
        """The course's name for each column that is no feature."""
        wanted = self.learner.wanted
        roles = {"label": self.data.label} if wanted.label != "none" else {}
        roles |= {"time": self.data.time} if wanted.time else {}
        return roles | {role: name for role, name in wanted.roles.items() if name}

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if the table lacks a column that the settings name, or has the wrong kind of cells."""
        roles = self._roles
        own = matches(roles.values(), table.columns)
        amounts = matches(self._amounts(classes=not self._wants_number), table.columns).values()
        table = replace(table, columns={**table.columns, **{name: table.columns[name].as_codes() for name in amounts}})
        for role, name in roles.items():
            setting = f"{'data' if role in ('label', 'time') else 'course'}.{role.split()[0]}"
            require(bool(name), f"{setting} is empty, but {self.settings.name} needs it; name a column")
            if name not in own:
                raise unknown(f"{setting}: the column", name, table.columns)
            require(
                [*map(name_key, roles.values())].count(name_key(name)) == 1,
                f"{setting} is {name!r}, which has another role; change one",
            )
            texts = None if is_stratum(role) else table.columns[own[name]].values
            if texts is not None and role != "by" and (role != "label" or self._wants_number):
                raise ConfigError(f"{setting} is {name!r}, which has texts such as {listed(texts[:2])}; name numbers")
        self.learner.check(table, {role: own[name] for role, name in roles.items()})

    def _amounts(self, *, classes: bool) -> list[str]:
        """The columns whose role needs numbers. A labelled one gives its codes."""
        named = ("by", "label") if classes else ("by",)
        return [name for role, name in self._roles.items() if role not in named and not is_stratum(role)]

    @property
    def _wants_number(self) -> bool:
        reading = self.learner.wanted.label
        return reading == "number" or (reading not in ("classes", "outcomes") and self.data.task == "regression")

    def start(self) -> Question:
        """Ask for the names of the columns."""
        return _question(_Prepared())

    # -- a site ------------------------------------------------------------------------------------------------------

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """The names of a site's columns, or of their frequent categories."""
        asked = msgspec.msgpack.decode(question[1:], type=_Preparation) if question[:1] == _PREPARING else None
        if asked is not None and asked.enquiry is not None and asked.enquiry.stage == "scales":
            return told_scales(asked.enquiry, table)
        if asked is None or (asked.enquiry is not None and asked.enquiry.stage != "names"):
            raise CourseError("this site tells only the names of its columns and categories without masks")
        if asked.enquiry is not None:
            least = max(min_rows, self.settings.min_rows)
            usual = asked.guarded and self.learner.wanted.products
            return msgspec.msgpack.encode(names_of(self._view(asked, table)[0], "", least, usual=usual))
        own = matches([*self._roles.values(), self.data.label, self.data.time], table.columns)
        names = [name for name in table.columns if name not in own.values()] if self.learner.wanted.features else []
        classes = self.learner.wanted.label != "none" and not self._wants_number
        if classes and self.learner.wanted.label == "auto":
            label = table.columns[own[self.data.label]]
            classes = label.values is not None or len(label.as_categories().values or ()) <= 2
        truths = [name for name in names if self.learner.formula.response and table.columns[name].is_truth]
        return msgspec.msgpack.encode(_SiteColumns(names, classes, table.strict, truths))

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The share of a site in a sum of the first round, or in one of the learner."""
        if question[:1] == _LEARNING:
            return self.learner.answer(question[1:], table, history)
        asked = msgspec.msgpack.decode(question[1:], type=_Preparation)
        if (enquiry := asked.enquiry) is None or enquiry.groups or enquiry.paired:
            raise CourseError("this sum is none of those that prepare the columns")
        (view, kept), wanted = self._view(asked, table), self.learner.wanted
        if enquiry.stage == "levels":
            return level_summand(enquiry, view, complete=wanted.products)
        joint = self.learner.formula.interactions
        if (table.strict or joint) and table.min_rows > 1 and wanted.products and not asked.guarded:
            raise CourseError("this site adds to such a regression only after its rare cells have been counted")
        if enquiry.stage in COUNTING and wanted.products and (wanted.by_site or not enquiry.sites):
            if enquiry.stage == "pairs" and (table.strict or joint) and self.settings.privacy == "plain":
                check_own_cells(enquiry, view, self._roles.get("time", ""), joint)
            return cell_summand(enquiry, view, joint)
        own = (screening_summand if enquiry.stage in SCREENING else summand_of)(enquiry, view, "")
        if enquiry.stage != "counts":
            return own
        amounts = [name for role, name in self._roles.items() if role not in ("label", "by")]
        counts = codings_of([each for each in enquiry.columns if each.name not in amounts], view)
        counts |= code_ranges(enquiry, table, self.data)
        if not wanted.products:  # a regression counts them later, with its incomplete rows
            counts[OF_DROPPED] = [len(table) - len(view), persons_in(table.persons, ~kept)]
        return Summand({**own.counts, **counts}, own.reals)

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod."""
        return self.learner.design_key(question[1:]) if question[:1] == _LEARNING else b""

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod."""
        return self.learner.added(question[1:], table)

    def _view(self, asked: _Preparation, table: SiteTable) -> tuple[SiteTable, NDArray[np.bool_]]:
        """The used columns under the course's names, with the rows that count; and which of all rows these are."""
        roles = self._roles
        names = [*asked.features, *roles.values()]
        own = matches(names, table.columns)
        if len(own) != len(names):
            raise CourseError("the question is about columns that this site does not have")
        named = {roles.get("by"), roles.get("label") if asked.classes else None}
        columns = {name: table.columns[mine] for name, mine in own.items()}
        columns = {name: each.as_categories() if name in named else each for name, each in columns.items()}
        columns |= {name: columns[name].as_codes() for name in self._amounts(classes=asked.classes)}
        for role in filter(is_stratum, roles):  # only tell which cells are missing
            columns[roles[role]] = SiteColumn(np.where(np.isnan(columns[roles[role]].cells), np.nan, 0.0))
        kept = np.ones(len(table), bool)
        for name in (*asked.features * (self.data.missing == "drop"), *filter(None, [roles.get("label")])):
            kept &= ~np.isnan(columns[name].cells)
        enquiry = asked.enquiry
        for column in enquiry.columns if enquiry and enquiry.stage not in (*SCREENING, "levels", "singles") else ():
            if column.name in columns and (asked.guarded or column.name == roles.get("label")):
                kept &= self._usable(column, columns[column.name], complete=asked.guarded)
        view = replace(table, columns=columns)
        return view if kept.all() else view.take(kept), kept

    def _usable(self, asked: AskedColumn, column: SiteColumn, *, complete: bool) -> NDArray[np.bool_]:
        """The rows whose cell is neither missing nor extreme. `complete`: nor an unnamed class, nor a weight of 0."""
        role = next((role for role, name in self._roles.items() if name == asked.name), "")
        if role == "label" and complete and asked.values is not None:
            return column.places(asked.values) < len(asked.values)
        extreme = asked.is_beyond(column.cells) & (role in ("", "label"))
        return column.cells > 0 if role == "weight" else ~np.isnan(column.cells) & ~extreme

    # -- whoever adds ------------------------------------------------------------------------------------------------

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Take the answers of one stage, and go on to the next."""
        if state[:1] == _LEARNING:
            assert isinstance(total, Total), "a learner asks only for sums"
            following = self.learner.advance(state[1:], total)
            return following if isinstance(following, bytes) else _of_learner(following)
        prepared = msgspec.msgpack.decode(state[1:], type=_Prepared)
        if (known := prepared.known) is None:
            assert not isinstance(total, Total), "the first question is no sum"
            return _question(self._with_columns(total))
        if not isinstance(total, Total):
            if known.asked.stage == "scales":
                take_scales(known, total)
            elif not ask_levels(known, total):
                self._take_names(prepared, known, total)
        elif known.asked.stage == "levels":
            self._take_names(prepared, known, take_levels(known, total))
        elif known.asked.stage == "cells":
            return self._begin(prepared, known, total)
        else:
            self._take(prepared, known, total)
        if known.asked.stage == "cells" and not self.learner.wanted.bins:
            return self._begin(prepared, known, Total({}, {}))
        return _question(prepared)

    def _take_names(self, prepared: _Prepared, known: KnownTotals, told: Sequence[UnmaskedAnswer]) -> None:
        known.notes += compared_inputs([decoded(each, SiteNames) for each in told], is_dealt=self.is_dealt)
        take_names(known, told)
        asked, features = known.asked, set(prepared.features)
        check_width(sum(len(each.values or [each.name]) for each in asked.columns if each.name in features))
        sites = [decoded(each, SiteNames) for each in told]
        if not self.is_dealt:
            check_named_values(sites, self.data.label, self.data.derive)
        if self.learner.infers_event:
            check_event([each for site in sites for each in site.columns if each.name == self.data.label])
        derived = known_values(self.data.derive)
        for column in asked.columns:
            if column.values and name_key(column.name) in derived:
                column.values = derived[name_key(column.name)].ordered(column.name, column.values, CourseError)
            column.values = column.values and self.learner.formula.ordered(column.name, column.values, CourseError)
        asked.octaves &= self.learner.wanted.bins > 0
        prepared.guarded &= asked.min_rows > 1
        if prepared.classes and not self.data.labels:
            label = next(each for each in asked.columns if each.name == self.data.label)
            prepared.guessed = _unnamed_numbers(label.values or [])
            named = label.values or []
            is_sorted = named == in_order(named)
            label.values = in_order([*named, *prepared.guessed]) if is_sorted else [*named, *prepared.guessed]

    def _take(self, prepared: _Prepared, known: KnownTotals, total: Total) -> None:
        asked = known.asked
        if asked.stage in SCREENING:
            take_screening(known, total, then="singles" if prepared.guarded else "counts")
        elif asked.stage == "singles":
            self._take_singles(prepared, known, total)
        elif asked.stage == "pairs":
            check_pairs(asked, total.counts, self.learner.formula.interactions, strict=prepared.strict)
            asked.stage = "counts"
        elif asked.stage == "counts":
            if not self.is_dealt:
                check_coding(asked.columns, total.counts, self.data.label)
                known.notes += shift_notes(total.counts)
            take_counts(known, total, max_pairs=0)
            rows, persons = total.counts.get(OF_DROPPED, (0, 0))
            why = ("a cell is missing", "data.missing") if self.data.missing == "drop" else ("the label is missing", "")
            if rows:
                known.changes.append(DataChange("rows_dropped", None, counted(rows, persons, asked.min_rows), *why))
            for column, totals in zip(asked.columns, known.totals, strict=True):
                if self.learner.wanted.products and None not in (column.mean, totals.centre):
                    column.mean = totals.centre  # the mean may be over other rows than the result
        else:
            take_products(known, total)
            asked.stage = "cells" if self.is_dealt else "scales"

    def _with_columns(self, told: Sequence[UnmaskedAnswer]) -> _Prepared:
        sites = [decoded(each, _SiteColumns) for each in told]
        known = KnownTotals(asked=Enquiry(stage="names", min_rows=self.settings.min_rows))
        features = list(shared_columns([site.names for site in sites], known.changes)[0])
        check_column_names([(each.site, site.names) for each, site in zip(told, sites, strict=True)])
        if not features and self.learner.wanted.features:
            raise CourseError(
                "the sites have no column to learn from in common", remedy="give their columns the same names"
            )
        classes, strict = all(site.classes for site in sites), any(site.strict for site in sites)
        guarded = (strict or bool(self.learner.formula.interactions)) and self.learner.wanted.products
        truths = list(shared_columns([site.truths for site in sites], [])[0])
        return _Prepared(features=features, classes=classes, strict=strict, guarded=guarded, truths=truths, known=known)

    def _take_singles(self, prepared: _Prepared, known: KnownTotals, total: Total) -> None:
        asked, wanted = known.asked, self.learner.wanted
        varies = take_singles(asked, total, self._roles.get("time", ""))
        prepared.features = _varying({name: varies[name] for name in prepared.features}, known)
        kept = [at for at, each in enumerate(asked.columns) if each.name in (*prepared.features, *self._roles.values())]
        asked.columns, known.totals = [asked.columns[at] for at in kept], [known.totals[at] for at in kept]
        asked.sites = known.site_count * wanted.by_site
        if prepared.classes:
            _check_classes(self.data.label, total.counts[self.data.label].tolist(), asked.min_rows, wanted.label)

    def _begin(self, prepared: _Prepared, known: KnownTotals, total: Total) -> Question:
        least, roles, changes = known.asked.min_rows, self._roles, known.changes
        found, counts, rows = {}, {}, known.rows[0]
        for column, totals in zip(known.asked.columns, known.totals, strict=True):
            counts[column.name] = totals.counts[0]
            found[column.name] = feature = _feature(column, totals)
            feature.is_truth = column.name in prepared.truths
            feature.expression = self.learner.formula.derive.get(column.name, "")
            if column.name in total.counts and column.name not in roles.values():
                edges, whole = column.edges, not totals.counts[0][2]
                cells, shares = cells_and_shares(total.counts, column.name)[:, : len(edges) - 1]
                bins = self.learner.most_bins(known.persons or known.rows[0], least)
                feature.cuts = even_cuts(cells, shares, edges, bins, max(1, least) * PERSON, whole=whole)
            if column.name == roles.get("label") and column.values is not None:
                counts[column.name] = self._classes(feature, totals, prepared.guessed, known)
                rows -= counts[column.name][-2]
        special = {role: found.pop(name) for role, name in roles.items()}
        label = special.pop("label", None)
        features = list(found.values()) if prepared.guarded else self._features(found, counts, known)
        self._record_cells(features, special.get("by"), known)
        far = f"the result would tell values that fewer than {least} rows have, far from all others"
        extreme = (each.name for each in (*features, label) if each is not None and each.bounds)
        changes += (DataChange("read_as_missing", name, None, far, "course.min_rows") for name in extreme)
        design = Design(
            features=features,
            label=label,
            roles={role: each.bare() for role, each in special.items()},
            rows=rows,
            by_person=known.persons > 0,
            strict=prepared.strict,
            graded=True,
            site_count=known.site_count,
            min_rows=least,
            complete=self.data.missing == "drop",
            seed=self.seed,
            changes=changes,
            notes=[*sentences(changes), *known.notes],
        )
        return replace(_of_learner(self.learner.begin(design, counts)), same_round=True)

    def _classes(self, label: Feature, totals: ColumnTotals, guessed: list[str], known: KnownTotals) -> list[int]:
        """Keep the guessed classes that enough rows of all sites have. Returns the counts for these classes."""
        least, values, counts = known.asked.min_rows, label.values or [], totals.counts[0]
        behind, reading = totals.backed(least)[0], self.learner.wanted.label
        _check_classes(label.name, counts, least, reading)
        enough = max(1, least) if reading == "task" else 1  # of two classes, the rare one has no name to hide
        kept = [at for at, value in enumerate(values) if value not in guessed or behind[at] >= enough]
        label.values, named = [values[at] for at in kept], [counts[at] for at in kept]
        if unnamed := sum(counts[:-1]) - sum(named):
            _check_classes(label.name, [*named, unnamed, 0], least, reading)
            rows, why = counted(unnamed, behind[-3], least), f"no site has their class {max(1, least)} times"
            known.changes.append(DataChange("rows_dropped", label.name, rows, why, "data.labels"))
        return [*named, unnamed, counts[-1]]

    def _record_cells(self, features: list[Feature], by: Feature | None, known: KnownTotals) -> None:
        """Record the cells that count as other, or as the mean. Raises CourseError if they would decide estimates."""
        least, wanted = known.asked.min_rows, self.learner.wanted
        totals = {column.name: each for column, each in zip(known.asked.columns, known.totals, strict=True)}
        for each in (*features, *filter(None, [by])):
            *named, other, missing = totals[each.name].counts[0]
            *behind, others, gaps, _ = totals[each.name].backed(least)[0]
            if each.values is None and wanted.fills and missing:
                rows, why = counted(missing, gaps, least), "a missing number counts as the mean"
                known.changes.append(DataChange("filled", each.name, rows, why, "data.missing"))
            elif each.values and (wanted.products or each is by) and other > _MAX_UNNAMED * (sum(named) + other):
                drop = ", or the column in data.drop" * (each is not by)
                raise CourseError(
                    f"most rows of column {each.name!r} have a value that no site has {max(1, least)} times, and "
                    "would count as one",
                    remedy=f"list its values in data.categories{drop}",
                )
            elif each.values and other and not (wanted.products or each is by):  # those have their own records
                known.changes.append(other_values(each.name, counted(other, min(others, max(behind)), least), least))

    def _features(
        self, found: Mapping[str, Feature], counts: Mapping[str, list[int]], known: KnownTotals
    ) -> list[Feature]:
        """The features that vary. A regression refuses one that only few rows make vary, and bins need no bounds."""
        wanted = self.learner.wanted
        varies = {
            name: bool(each.values and np.count_nonzero(counts[name]) > 1)
            if each.values is not None
            else each.deviation > 0 or bool(each.bounds and (wanted.bins or wanted.products))
            for name, each in found.items()
        }
        kept = [found[name] for name in _varying(varies, known)]
        return [each.unbounded() for each in kept] if wanted.bins else kept


def _question(state: _Prepared) -> Question:
    enquiry, encode = None if state.known is None else state.known.asked, msgspec.msgpack.encode
    asked = _Preparation(features=state.features, classes=state.classes, guarded=state.guarded, enquiry=enquiry)
    summed = enquiry is not None and enquiry.stage not in ("names", "scales")
    return Question(_PREPARING + encode(state), _PREPARING + encode(asked), summed, same_round=enquiry is not None)


def _of_learner(question: Question) -> Question:
    return replace(question, state=_LEARNING + question.state, content=_LEARNING + question.content)


def _feature(column: AskedColumn, totals: ColumnTotals) -> Feature:
    return Feature(
        name=column.name,
        values=column.values,
        mean=column.mean or 0.0,
        deviation=column.deviation,
        bounds=column.bounds,
        date=totals.date,
        has_missing=totals.counts[0][-1] > 0,
    )


def _unnamed_numbers(named: Sequence[str]) -> list[str]:
    """The further classes that there may be if the named ones are numbered. They may be too rare at each single site.

    >>> _unnamed_numbers(["0"]), _unnamed_numbers(["1"]), _unnamed_numbers(["no"])
    (['1', '2'], ['0', '2'], [])
    """
    numbers = [str(number) for number in range(_MAX_NUMBERED)]
    if not set(named) <= set(numbers):
        return []
    return [each for each in numbers[: max([1, *map(int, named)]) + 2] if each not in named]


def _check_classes(label: str, counts: Sequence[int], least: int, reading: str) -> None:
    """Raise CourseError if too few rows have a class that is named, or if a method for two classes finds a third."""
    *named, unnamed, _ = counts
    if unnamed > _MAX_UNNAMED * sum(counts) or np.count_nonzero(named) < 2:
        fix = "set data.task to 'regression' if it is a quantity"
        fix = "name a column in which two values occur" if reading in ("classes", "outcomes") else fix
        fix = "check the spelling of the value that it compares with" if "=" in label or "%in%" in label else fix
        raise CourseError(
            f"data.label is {label!r}, which has too few classes that {max(1, least)} rows of a site share",
            remedy=f"{fix}, or list its classes in data.labels",
        )
    if reading not in ("task", "outcomes") and np.count_nonzero([*named, unnamed]) > 2:
        raise CourseError(
            f"data.label is {label!r}, which is coded differently at the sites: together they have more than two "
            "values",
            remedy="write the same two values at all sites",
        )


def _varying(varies: Mapping[str, bool], known: KnownTotals) -> list[str]:
    """The features that tell rows apart. The others get a record."""
    kept, unnamed = [name for name in varies if varies[name]], {c.name for c in known.asked.columns if c.values == []}
    rare = f"no site has any value {max(1, known.asked.min_rows)} times", "data.categories"
    for name in (name for name in varies if not varies[name]):
        why = rare if name in unnamed else ("nearly all its cells are equal or empty", "")
        known.changes.append(DataChange("column_dropped", name, None, *why))
    if varies and not kept:
        raise CourseError(
            "no column varies among the rows of the sites, so there is nothing to learn from", remedy="add columns"
        )
    return kept


def learning_algorithm(
    name: str,
    settings: type[TableSettings],
    learner: Callable[[Any], TableLearner],
    noisy: Callable[[SeatContext], BoundedMethod] | None = None,
    kind: type[PreparedMethod] = PreparedMethod,
) -> Algorithm:
    """Declare a method that learns from tables. `learner` makes it from its settings; see `table_algorithm`."""

    def method(context: SeatContext) -> PreparedMethod:
        settings = context.settings
        return kind(learner(settings), settings, context.data, context.seed, context.is_dealt)

    return table_algorithm(name, settings, method, noisy)
