"""The part that `glm` and `cox` share. After the preparation they ask for these sums:

    census      the complete rows, and the counts of their flags. It settles the terms, or refuses the model.
    step        one in each round: deviance, gradient and information at the present coefficients
    last        the metrics of the model, and the sums for robust errors

As in R, rows with a missing cell are left out, and so is a term that is a linear combination of earlier ones.
"""

import hashlib
import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any, Literal

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from p2pfl.bounds import bounded
from p2pfl.data.changes import DataChange
from p2pfl.data.expressions.formula import MAX_TERMS
from p2pfl.data.held_out import RowUnits
from p2pfl.data.names import listed
from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.designs import model_rows
from p2pfl.tables.methods.outcomes import OutcomeLearner, OutcomeSettings
from p2pfl.tables.methods.questions import OF_PERSONS
from p2pfl.tables.methods.records import other_values, sentences
from p2pfl.tables.methods.support import flag_pairs, has_small_cell, is_dominated, weight_sums
from p2pfl.tables.regression.estimates import Term, check_terms, term_matrix
from p2pfl.tables.regression.interactions import check_products, formula_terms, interaction_cells
from p2pfl.tables.regression.newton import Curvature, Newton, aliases
from p2pfl.tables.regression.risk_sets import Hazards, RiskSets
from p2pfl.tables.regression.time_grid import TimeGrid, TimeIntervals
from p2pfl.tables.sums.added import AddedRows, check_cells
from p2pfl.tables.sums.method import Question
from p2pfl.tables.variables.design import Design, Feature
from p2pfl.tables.variables.measuring import related_rows
from p2pfl.tables.variables.persons import Persons, backed, persons_in
from p2pfl.tables.variables.portable import combined
from p2pfl.tables.variables.small_cells import coarse, is_small
from p2pfl.tables.variables.weights import check_weights

__all__ = ["FitQuestion", "FitRows", "FitState", "RegressionLearner", "RegressionSettings"]

_ROWS_PER_TERM = 3
_LOWER = "lower course.min_rows, which each site's min_rows must allow"
_NAMED_SHARE = 0.25  # a term is named as separating if its step is at least this share of the largest


@dataclass(frozen=True, slots=True, kw_only=True)
class RegressionSettings(OutcomeSettings):
    """The settings that `glm` and `cox` share (table [course])."""

    l2: float = bounded(0.0, least=0, below=math.inf)
    """A ridge penalty: so many times the squares of the standardised coefficients are added to the deviance."""
    by_site: bool = False
    """Each site also fits the model alone and tells its estimates, unmasked, for a random-effects meta-analysis. A site
    allows it in its policy, with site_statistics."""


class FitQuestion(Struct, kw_only=True, omit_defaults=True):
    """A question. The last three fields, and the stages `grid`, `risk` and `means`, are for a common baseline."""

    stage: Literal["census", "compared", "weights", "grid", "risk", "step", "means", "last"]
    design: Design
    terms: list[Term] = []
    fitted: list[float] = []
    """The coefficients of the standardised terms."""
    usual: dict[int, float] | None = None
    """The argument of `flag_pairs`, if the last sum counts these."""
    grid: TimeGrid | None = None
    intervals: TimeIntervals | None = None
    hazards: Hazards | None = None

    def __post_init__(self) -> None:
        check_terms(self.terms, self.design)
        if len(self.fitted) != len(self.terms) or len(self.terms) > MAX_TERMS:
            raise ValueError("the coefficients do not fit the terms")


class FitState(Struct, kw_only=True):
    """All that whoever adds knows so far."""

    asked: FitQuestion
    moments: list[tuple[float, float]] = []
    """The mean and the deviation of each feature. Sites get coarse ones, as these may include incomplete rows."""
    whole_times: bool = False
    rows: int = 0
    dropped: int = 0
    few_dropped: bool = False
    persons: int = 0
    repeats: bool = False
    """Whether a person has several complete rows."""
    events: int = 0
    few_censored: bool = False
    few_in_cell: bool = True
    """Whether two flags may meet in few rows, or few outweigh all others, which the covariance would show."""
    whole_weights: bool = True
    newton: Newton | None = None
    sets: RiskSets | None = None
    deviance: float = 0.0
    rounded: list[int] | None = None
    """The total of `TimeGrid.rounded`, if the sites count that."""
    changes: list[DataChange] = []
    notes: list[str] = []

    def question(self) -> Question:
        """The next question. Each step of Newton's method begins a round."""
        asked, encode = self.asked, msgspec.msgpack.encode
        begins = asked.stage == ("step" if asked.intervals is None else "risk")
        return Question(encode(self), encode(asked), same_round=not begins)

    def published(self) -> dict[str, Any]:
        """The fields that the results of `glm` and `cox` share."""
        design = self.asked.design
        dropped = design.min_rows - 1 if self.few_dropped else self.dropped
        design = replace(design.changed(Feature.bare), rows=self.rows, changes=[*design.changes, *self.changes])
        notes, few = [*sentences(self.changes), *self.notes], self.few_dropped
        return {"design": design, "rows": self.rows, "dropped": dropped, "few_dropped": few, "notes": notes}


@dataclass(frozen=True, slots=True, eq=False)
class FitRows:
    """The complete rows of a site."""

    labels: Numbers
    roles: Mapping[str, Numbers]
    terms: Numbers
    """Standardised."""
    linear: Numbers
    site: int
    persons: Persons = None
    units: RowUnits | None = None


@dataclass(frozen=True, slots=True, eq=False)
class _CompleteRows:
    """The cells of the rows that a model uses."""

    used: NDArray[np.bool_]
    missing: Counts
    """The empty cells of each feature and role, among all rows."""
    cells: list[Numbers]
    labels: Numbers
    roles: dict[str, Numbers]

    @classmethod
    def of(cls, design: Design, table: SiteTable) -> _CompleteRows:
        cells, labels = design.cells(table), design.labels(table)
        roles = {role: design.column(role, table) for role in design.roles}
        missing = np.isnan(np.array([*cells, *roles.values(), labels]))
        used = np.asarray(~missing.any(0) & (roles.get("weight", 1.0) > 0))
        roles = {role: column[used] for role, column in roles.items()}
        return cls(used, missing.sum(1)[:-1], [each[used] for each in cells], labels[used], roles)

    def matrix(self, terms: Sequence[Term], site: int) -> Numbers:
        return term_matrix(terms, self.cells, len(self.labels), site)


class RegressionLearner(OutcomeLearner):
    """A model that is fitted by Newton's method. A subclass has its likelihood."""

    settings: RegressionSettings
    adds_zeros = True
    """Whether its sums tell those over the rows with the label 0, so that these must not be few."""

    @property
    def is_centred(self) -> bool:
        """Whether a shift of a term leaves the model as it is, because an intercept or a baseline takes it up."""
        return True

    @abstractmethod
    def share(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        """The share of a site's rows in a sum. `least`: the site's own limit."""

    @abstractmethod
    def take(self, state: FitState, total: Total) -> Question | bytes:
        """Go on after a sum. After the census, the state has the terms of the features."""

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's weights do not suit."""
        if "weight" in columns:
            check_weights(table.columns[columns["weight"]].cells, columns["weight"])

    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """Ask for the census."""
        if flags := [each.name for each in design.features if each.bounds and not each.deviation]:
            raise _singling_out(flags[0], design.min_rows, "at all sites together")
        moments = [(each.mean, each.deviation) for each in design.features]
        asked = FitQuestion(stage="census", design=replace(self.with_event(design).changed(_coarse), rows=0))
        whole = "time" in design.roles and not counts[design.roles["time"].name][2]
        return FitState(asked=asked, moments=moments, whole_times=whole).question()

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The share of a site. Without masks, its own rows must meet the limits of the whole model."""
        asked = msgspec.msgpack.decode(question, type=FitQuestion)
        design, least = asked.design, self.own_limit(asked.design, table)
        check_products(self.formula, design, asked.terms)
        if not self.wanted.by_site and any(term.kind == "site" for term in asked.terms):
            raise CourseError("this site shows its own sums only in a course with course.site_intercepts")
        complete = _CompleteRows.of(design, table)
        cells, labels, roles, used = complete.cells, complete.labels, complete.roles, complete.used
        persons = None if table.persons is None else table.persons[used]
        checks = asked.stage == "census" or self.settings.privacy == "plain"
        census = _census(design, cells, labels, persons) if checks else {}
        if self.settings.privacy == "plain":
            size = len(asked.terms) or len(design.terms(reference=True))
            _refuse_few(design, census, size, least, where := "at this site, whose sums are not masked", asked.terms)
            _refuse_rare_label(design, census, least, where, zeros=True)
        centres, scales = np.array([(term.centre, term.scale) for term in asked.terms]).reshape(-1, 2).T
        matrix = complete.matrix(asked.terms, table.place)
        terms = (matrix - centres if self.is_centred else matrix) / scales
        units = related_rows(table)
        linear = combined(terms, asked.fitted)
        rows = FitRows(labels, roles, terms, linear, table.place, persons, units and units.take(np.asarray(used)))
        own = self.share(asked, rows, least)
        if asked.stage == "last" and asked.usual is not None and not table.strict:
            joint = interaction_cells(asked.terms, cells, asked.usual)
            pairs = flag_pairs(asked.terms, matrix, asked.usual, persons, joint)
            own = Summand({**own.counts, "pairs": pairs}, own.reals)
        if asked.stage == "last" and "weight" in roles:
            own = Summand(own.counts, {**own.reals, "weight": weight_sums(roles["weight"], persons)})
        if asked.stage != "census":
            return own
        if persons is not None:
            census[OF_PERSONS] = np.array([persons_in(table.persons, np.asarray(~used))])
        return Summand({**own.counts, **census, "missing": [*complete.missing, int((~used).sum())]}, own.reals)

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod. The census settles the terms."""
        asked = msgspec.msgpack.decode(question, type=FitQuestion)
        if asked.stage == "census":
            return b""
        return hashlib.sha256(msgspec.msgpack.encode((asked.design, asked.terms))).digest()

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod."""
        asked = msgspec.msgpack.decode(question, type=FitQuestion)
        design, terms = asked.design, asked.terms
        self.own_limit(design, table)
        check_products(self.formula, design, terms)
        rows = _CompleteRows.of(design, table)
        check_cells(len(rows.labels), len(terms))
        added = model_rows(design, terms, rows.used, rows.matrix(terms, table.place), rows.labels, rows.roles)
        return self.compared(added, rows.roles, rows.labels)

    def compared(self, added: AddedRows, roles: Mapping[str, Numbers], labels: Numbers) -> AddedRows:
        """The design, as far as the likelihood compares its rows."""
        return added

    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """Take a total, and go on."""
        known = msgspec.msgpack.decode(state, type=FitState)
        if known.asked.stage == "census":
            _take_census(known, total.counts, zeros=self.adds_zeros)
            known.asked.terms = formula_terms(self.formula, known.asked.design, known.asked.terms, self.is_centred)
            _plan_pairs(known, total.counts)
        elif known.asked.stage == "last" and known.asked.usual is not None:
            known.few_in_cell = has_small_cell(total.counts["pairs"], known.asked.design.min_rows)
        known.few_in_cell |= is_dominated(total.reals.get("weight", ()), known.asked.design.min_rows)
        return self.take(known, total)

    def start_steps(self, state: FitState, intercept: float = 0.0, unit: float = 1.0) -> None:
        """Start Newton's method for the terms of the state. `unit`: the mean weight of a row."""
        asked = state.asked
        _refuse_size(state.rows, len(asked.terms), "at all sites together")
        asked.stage, asked.fitted = "step", [intercept * (term.kind == "intercept") for term in asked.terms]
        widths = [
            state.moments[term.feature][1] / term.scale if term.kind == "number" else term.kind != "intercept"
            for term in asked.terms
        ]
        state.newton = Newton(trial=asked.fitted, penalties=[self.settings.l2 * each**2 for each in widths], unit=unit)

    def take_step(self, state: FitState, found: Curvature) -> None:
        """Make a step, and set the next stage: `step` or `last`. Raises CourseError if the estimates do not exist."""
        asked, newton = state.asked, state.newton
        assert newton is not None, "`start_steps` runs first"
        if not newton.steps:
            found = found.only(kept := _independent(state, found.information / newton.unit))
            asked.terms = [asked.terms[place] for place in kept]
            newton.trial, newton.penalties = ([each[at] for at in kept] for each in (newton.trial, newton.penalties))
        outcome = newton.advance(found)
        if outcome == "unbounded":
            raise _separation(asked, newton.step)
        asked.stage = "step" if outcome == "going" else "last"
        asked.fitted, state.deviance = newton.trial, found.deviance
        if outcome == "settled" and self.settings.l2:
            state.notes.append("course.l2 shrinks the estimates towards 0, so intervals and p-values are only a guide")


def _coarse(feature: Feature) -> Feature:
    mean, deviation = coarse(feature.mean, feature.deviation)
    return replace(feature, mean=mean, deviation=deviation)


def _counted(feature: Feature) -> Sequence[float]:
    return [0, feature.mean // 1, feature.mean // 1 + 1] if feature.values is None else range(len(feature.values) + 1)


def _plan_pairs(state: FitState, census: Mapping[str, Counts]) -> None:
    """Ask for the cells of each two flags, unless a strict site has had them checked."""
    design = state.asked.design
    state.few_in_cell = design.min_rows > 1 and not design.strict
    if state.few_in_cell:
        numbers = [(at, each, census[str(at)]) for at, each in enumerate(design.features) if each.values is None]
        usual = {at: _counted(each)[int(rows.argmax())] for at, each, rows in numbers if 2 * rows.max() >= state.rows}
        state.asked.usual = usual


def _census(design: Design, cells: Sequence[Numbers], labels: Numbers, persons: Persons) -> dict[str, Counts]:
    """The rows and their labels of 1; for each feature, the rows of each category or of the values of a usual flag.

    With `persons`, each vector has a second one: the persons of these rows, and then those of all other rows.
    """
    chosen = {"rows": [np.ones(len(labels), bool), labels == 1]}
    for place, (feature, own) in enumerate(zip(design.features, cells, strict=True)):
        chosen[str(place)] = [own == at for at in _counted(feature)]
    found = {name: np.sum(rows, 1) for name, rows in chosen.items()}
    for name, rows in chosen.items() if persons is not None else ():
        found[OF_PERSONS + name] = np.array([persons_in(persons, each ^ out) for out in (False, True) for each in rows])
    return found


def _sides(census: Mapping[str, Counts], name: str, least: int) -> list[list[int]]:
    """The counts of a vector of the census, and those of all other rows. Each is small if its persons are few."""
    rows = np.concatenate([census[name], census["rows"][0] - census[name]])
    sides: list[list[int]] = backed(rows, census.get(OF_PERSONS + name, rows), least).reshape(2, -1).tolist()
    return sides


def _singling_out(name: str, least: int, where: str) -> CourseError:
    rare = f"column {name!r} singles out fewer than {least} complete rows or persons {where}"
    return CourseError(rare, remedy=f"list it in data.drop, merge its rare values, or {_LOWER}")


def _refuse_size(rows: int, terms: int, where: str) -> None:
    if terms > MAX_TERMS:
        raise CourseError(
            f"the model has {terms:,} terms, more than {MAX_TERMS}", remedy="list some columns in data.drop"
        )
    if rows < _ROWS_PER_TERM * terms:
        raise CourseError(
            f"the model has {terms} terms, which need {_ROWS_PER_TERM * terms} complete rows, but there are fewer "
            f"{where}",
            remedy="list some columns in data.drop, or add rows",
        )


def _refuse_few(
    design: Design, census: Mapping[str, Counts], size: int, least: int, where: str, terms: Sequence[Term] = ()
) -> None:
    """Raise CourseError if the sums of a model with `size` terms would show single rows."""
    rows = _sides(census, "rows", least)[0][0]
    if is_small(rows, least):
        raise CourseError(
            f"fewer than {least} rows or persons have no missing cell {where}",
            remedy=f"list columns in data.drop, or {_LOWER}",
        )
    if rows:
        _refuse_size(rows, size, where)
    flags = {(feature, values[0]) for term in terms for feature, values in term.factors if values}
    for place, feature in enumerate(design.features):
        counts, others = _sides(census, str(place), least)
        own = [] if feature.values is None else counts if (place, len(counts) - 1) in flags else counts[:-1]
        if any(is_small(count, least) for count in (*own, *compress(others, counts))):
            raise _singling_out(feature.name, least, where)


def _refuse_rare_label(design: Design, census: Mapping[str, Counts], least: int, where: str, *, zeros: bool) -> None:
    """Raise CourseError if few rows have the label 1 or, with `zeros`, the label 0."""
    counts = [ones for _, ones in _sides(census, "rows", least)][: 1 + zeros]
    if design.label and design.label.values and any(is_small(count, least) for count in counts):
        rare = f"data.label is {design.label.name!r}, and one of its values has fewer than {least} complete rows"
        raise CourseError(f"{rare} or persons {where}", remedy=f"add rows, or {_LOWER}")


def _take_census(state: FitState, counts: Mapping[str, Counts], *, zeros: bool) -> None:
    design, least = state.asked.design, state.asked.design.min_rows
    (state.rows, state.events), (*missing, state.dropped) = counts["rows"].tolist(), counts["missing"].tolist()
    state.few_dropped = is_small(int(counts.get(OF_PERSONS, [state.dropped])[0]), least)
    state.persons = int(counts.get(OF_PERSONS + "rows", [state.rows])[0])
    state.repeats = state.persons < state.rows
    columns = [each.name for each in (*design.features, *design.roles.values())]
    gaps = listed([name for count, name in sorted(zip(missing, columns, strict=True), reverse=True) if count])
    size = len(design.terms(reference=True))
    if gaps and state.rows < max(1, least, _ROWS_PER_TERM * size) <= state.rows + state.dropped:
        raise CourseError(
            f"too few rows are complete, as {gaps} lack values", remedy="fill these in, or list them in data.drop"
        )
    _refuse_size(state.rows, max(1, size), "at all sites together")
    _refuse_few(design, counts, size, least, "at all sites together")
    _refuse_rare_label(design, counts, least, "at all sites together", zeros=zeros)
    state.few_censored = is_small(_sides(counts, "rows", least)[1][1], least)
    if design.label and design.label.values and state.events in (0, state.rows):
        raise CourseError(
            f"data.label is {design.label.name!r}, which has only one value in the complete rows",
            remedy="list columns with missing cells in data.drop",
        )
    if state.dropped:
        why = f"a cell is missing in {gaps} or in the label" if gaps else "the label is missing"
        why += ", or the weight is 0" * ("weight" in design.roles)
        rows = None if state.few_dropped else state.dropped
        state.changes.append(DataChange("rows_dropped", None, rows, why, "data.drop" * bool(gaps)))
    for place, feature in enumerate(design.features):
        state.asked.terms += _terms_of(state, place, feature, _sides(counts, str(place), least)[0])


def _terms_of(state: FitState, place: int, feature: Feature, counts: list[int]) -> list[Term]:
    if feature.values is None:
        scale = feature.deviation or 1.0
        return [Term(name=feature.name, kind="number", feature=place, centre=feature.mean, scale=scale)]
    first = next((at for at, count in enumerate(counts[:-1]) if count), 0)
    feature.values.insert(0, feature.values.pop(first))  # as in R, a level without complete rows is no reference
    counts.insert(0, counts.pop(first))
    names, least = feature.terms(), state.asked.design.min_rows
    reference = f"the reference level {names[0]!r}"
    if counts[-1] >= max(1, least):
        names.append(f"{feature.name}=(other)")
        state.changes.append(other_values(feature.name, counts[-1], least, f"{names[-1]!r}, beside {reference}"))
    elif counts[-1]:
        state.changes.append(other_values(feature.name, None, least, reference))
    shares = [count / state.rows for count in counts]
    return [
        Term(name=name, kind="flag", feature=place, value=at, centre=share, scale=math.sqrt(share * (1 - share)) or 1.0)
        for at, (name, share) in enumerate(zip(names, shares, strict=False))
        if at
    ]


def _independent(state: FitState, information: Numbers) -> list[int]:
    """The places of the terms that stay. The others get a record."""
    terms = state.asked.terms
    found = aliases(information, information[0, 0] if terms and terms[0].kind == "intercept" else state.events)
    changes = []
    for place, others in found.items():
        names = [terms[other].name for other in others if terms[other].kind != "intercept"]
        why = f"collinear with {listed(names)}" if names else "constant among the rows that the model compares"
        changes.append(DataChange("column_dropped", terms[place].name, None, f"the values are {why}"))
    if len(found) == len(terms):
        why = "; ".join(sentences(changes))
        fix = "add columns that vary within a site or, to compare sites in cox, set course.baseline to 'common'"
        raise CourseError("no term is left to estimate", remedy=f"{why}; {fix}")
    state.changes += changes
    return [place for place in range(len(terms)) if place not in found]


def _separation(asked: FitQuestion, step: Sequence[float]) -> CourseError:
    label = asked.design.label
    assert label is not None, "these methods have a label"
    sizes = {at: abs(size) for at, size in enumerate(step) if asked.terms[at].kind != "intercept"}
    order = sorted(sizes, key=sizes.__getitem__, reverse=True)
    terms = [asked.terms[at] for at in order if sizes[at] >= _NAMED_SHARE * sizes[order[0]]]
    columns = list(dict.fromkeys(asked.design.features[at].name for term in terms for at, _ in term.factors))
    fix = f"list {listed(columns)} in data.drop" if columns else "leave out course.site_intercepts and course.offset"
    fix = "take it out of course.formula" if any(term.group for term in terms) else fix
    extreme = ", or has an extreme value" * any(term.kind == "number" for term in terms)
    return CourseError(
        f"the estimate of {listed([term.name for term in terms]) or 'the intercept'} grows without bound, because it "
        f"tells for certain what {label.name!r} is in some rows (separation){extreme}",
        remedy=f"{fix}, or set course.l2 to 1 or more",
    )
