"""Finds the knots of a spline such as `ns(age, df = 3)`, before a regression begins. All sites get the same ones.

    columns, names      as in preparing.py. They tell the highest `min_rows`.
    knots               a few sums of counts in cells, which get finer around each wanted rank

The regression then starts anew, as if its formula named these knots. R takes the least and the greatest value as the
bounds. These are values of single persons, so the bounds here have `min_rows` persons at or beyond them.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Annotated, Any, cast

import msgspec
import numpy as np
from msgspec import Meta, Struct

from p2pfl.data.expression_syntax import Expression, spline_width
from p2pfl.data.expressions.splines import b_spline, natural_spline
from p2pfl.data.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.by_site import FittedBySite
from p2pfl.tables.methods.questions import SiteNames
from p2pfl.tables.methods.totals import decoded
from p2pfl.tables.sums.added import AddedRows
from p2pfl.tables.sums.method import Question, UnmaskedAnswer
from p2pfl.tables.variables.distribution import cells_of, octave_edges, roundest
from p2pfl.tables.variables.persons import PERSON, Persons, shares_at

__all__ = ["FittedWithKnots"]

_COLUMNS, _NAMES, _SEARCH, _FIT = b"c", b"n", b"k", b"f"  # the first byte of a state; of a question, the last two
_PARTS, _MAX_EDGES, _MAX_SUMS = 256, 12_000, 7
_EXACT, _AS_STATISTICS = 1e-11, 5e-4  # the width of the last cells, as a share of the way from bound to bound


class _KnotSearch(Struct):
    """The state and the question of the stage `knots`."""

    min_rows: int
    edges: dict[str, Annotated[list[float], Meta(min_length=2, max_length=_MAX_EDGES)]]
    sums: int = 0


class _Knots(Struct):
    inner: list[float]
    bounds: tuple[float, float]


class _WithKnots(Struct):
    """A state or a question of the regression."""

    knots: dict[str, _Knots]
    content: bytes


class FittedWithKnots(FittedBySite):
    """`glm` or `cox`, after a search for the knots that the formula leaves open."""

    @property
    def _calls(self) -> dict[str, Expression]:
        return {name: each.call for name, each in self.learner.formula.splines.items()}

    def start(self) -> Question:
        """Ask for the names of the columns."""
        first = super().start()
        return replace(first, state=_COLUMNS + first.state) if self._calls else first

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """As for any regression."""
        if question[:1] != _FIT:
            return super().tell(question, table, min_rows)
        asked = msgspec.msgpack.decode(question[1:], type=_WithKnots)
        return self._fixed(asked.knots).tell(asked.content, self._with_bases(asked.knots, table), min_rows)

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The counts of a site, or its share in the regression."""
        if not self._calls:
            return super().answer(question, table, history)
        if question[:1] == _FIT:
            asked = msgspec.msgpack.decode(question[1:], type=_WithKnots)
            return self._fixed(asked.knots).answer(asked.content, self._with_bases(asked.knots, table), history)
        search = msgspec.msgpack.decode(question[1:], type=_KnotSearch)
        self._check_names(search.edges)
        least = max(table.min_rows, self.settings.min_rows)
        is_guarded = table.strict or self.settings.privacy == "plain"
        counts = {}
        for name, call in self._calls.items():
            counts[name] = _counts(call, table, name, np.array(search.edges[name]), least if is_guarded else 0)
        return Summand(counts)

    def design_key(self, question: bytes) -> bytes:
        """See DesignedMethod. Other knots make another design."""
        if not self._calls:
            return super().design_key(question)
        if question[:1] != _FIT:
            return b""
        asked = msgspec.msgpack.decode(question[1:], type=_WithKnots)
        key = super().design_key(asked.content)
        return key and key + msgspec.msgpack.encode(asked.knots)

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """See DesignedMethod."""
        if not self._calls:
            return super().added(question, table)
        asked = msgspec.msgpack.decode(question[1:], type=_WithKnots)
        return self._fixed(asked.knots).added(asked.content, self._with_bases(asked.knots, table))

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Take the answers of one stage, and go on to the next."""
        stage, content = state[:1], state[1:]
        if not self._calls:
            return super().advance(state, total)
        if stage == _COLUMNS:
            names = cast("Question", super().advance(content, total))
            return replace(names, state=_NAMES)
        if stage == _FIT:
            known = msgspec.msgpack.decode(content, type=_WithKnots)
            following = self._fixed(known.knots).advance(known.content, total)
            return self._noted(known.knots, following) if isinstance(following, bytes) else _fit(known.knots, following)
        if isinstance(total, Total):
            return self._narrowed(msgspec.msgpack.decode(content, type=_KnotSearch), total)
        least = max(decoded(each, SiteNames).min_rows for each in total)
        return _search(_KnotSearch(least, dict.fromkeys(self._calls, octave_edges().tolist())))

    def _narrowed(self, search: _KnotSearch, total: Total) -> Question:
        """Divide the cells of the wanted ranks, or start the regression if all are narrow enough."""
        ranks = {
            name: _Ranks(call, np.array(search.edges[name]), total.counts[name], search.min_rows)
            for name, call in self._calls.items()
        }
        if search.sums + 1 < _MAX_SUMS and not all(each.is_settled for each in ranks.values()):
            edges = {name: each.finer_edges() for name, each in ranks.items()}
            return _search(_KnotSearch(search.min_rows, edges, search.sums + 1))
        knots = {name: each.knots() for name, each in ranks.items()}
        return _fit(knots, replace(self._fixed(knots).start(), same_round=True))

    def _check_names(self, asked: Mapping[str, object]) -> None:
        if asked.keys() != self._calls.keys():
            raise CourseError("the question is about other splines than course.formula has")

    def _fixed(self, knots: Mapping[str, _Knots]) -> FittedBySite:
        """The same method with a formula that names these knots. Raises CourseError if they do not fit it."""
        self._check_names(knots)
        formula = self.settings.formula
        for name, spline in self.learner.formula.splines.items():
            if not _fits(spline.call, knots[name]):
                raise CourseError(f"the question has knots that do not fit {spline.call.text[:60]!r}")
            for spelling in spline.spellings:
                formula = formula.replace(spelling, _written(spline.call, knots[name]))
        settings = replace(self.settings, formula=formula)
        learner = cast("Any", type(self.learner))(settings)
        return FittedBySite(learner, settings, self.data, self.seed, self.is_dealt)

    def _with_bases(self, knots: Mapping[str, _Knots], table: SiteTable) -> SiteTable:
        """The table with the columns of each spline in place of its argument."""
        columns = dict(table.columns)
        for name, call in self._calls.items():
            x, own = columns.pop(name).cells, knots[name]
            if call.kind == "ns":
                basis = natural_spline(x, own.inner, own.bounds)
            else:
                basis = b_spline(x, own.inner, own.bounds, int(call.arguments[3].value))
            columns |= {f"{name}{at}": SiteColumn(cells) for at, cells in enumerate(basis.T, 1)}
        return replace(table, columns=columns)

    def _noted(self, knots: Mapping[str, _Knots], result: bytes) -> bytes:
        model = self._model(result)
        for name, call in self._calls.items():
            note = f"{call.text} is {_written(call, knots[name])}"
            if model.design.min_rows > 1:
                note += "; write that to get the same fit in R, whose own knots would tell values of single persons"
            model.notes.append(note)
        return msgspec.json.encode(model)


def _search(search: _KnotSearch) -> Question:
    encoded = _SEARCH + msgspec.msgpack.encode(search)
    return Question(encoded, encoded, same_round=True)


def _fit(knots: dict[str, _Knots], question: Question) -> Question:
    state, content = (msgspec.msgpack.encode(_WithKnots(knots, each)) for each in (question.state, question.content))
    return replace(question, state=_FIT + state, content=_FIT + content)


def _inner_count(call: Expression) -> int:
    return spline_width(call) - (1 if call.kind == "ns" else int(call.arguments[3].value))


def _fits(call: Expression, knots: _Knots) -> bool:
    """Whether the knots rise, and agree with all that the formula says of them."""
    inner, bounds = (each.value for each in call.arguments[1:3])
    ends = (knots.bounds[0], *knots.inner, knots.bounds[1])
    rises = all(map(math.isfinite, ends)) and all(low < high for low, high in pairwise(ends))
    agrees = inner in (None, tuple(knots.inner)) and bounds in (None, knots.bounds)
    return rises and agrees and len(knots.inner) == _inner_count(call)


def _written(call: Expression, knots: _Knots) -> str:
    """The spline in a spelling that R reads too."""

    def vector(numbers: Sequence[float]) -> str:
        return f"c({', '.join(repr(each).removesuffix('.0') for each in numbers)})"

    degree = f", degree = {call.arguments[3].value:g}" if call.kind == "bs" else ""
    fixed = f"knots = {vector(knots.inner)}{degree}, Boundary.knots = {vector(knots.bounds)}"
    return f"{call.kind}({call.arguments[0].text}, {fixed})"


def _counts(call: Expression, table: SiteTable, name: str, edges: Numbers, least: int) -> Counts:
    """The rows in each cell, and then the shares of persons. Each count has `least` persons behind it, or none."""
    x = table.numbers(name)
    low, high = call.arguments[2].value or (-math.inf, math.inf)
    inside = (x >= low) & (x <= high)
    values = x[inside]
    persons = None if table.persons is None else table.persons[inside]
    if least > 1:
        values = _grouped(values, persons, least)
    known = ~np.isnan(values)
    places = cells_of(values[known], edges)
    rows = np.bincount(places, minlength=len(edges) - 1)
    shares = rows * PERSON if persons is None else shares_at(persons[known], places, len(rows))
    return np.concatenate([rows, shares])


def _grouped(values: Numbers, persons: Persons, least: int) -> Numbers:
    """Each value becomes the median of a run of neighbours with `least` persons. All are NaN if there are fewer.

    The outermost runs take their innermost value.
    """
    order = np.argsort(values, kind="stable")
    owners = order if persons is None else persons[order]
    ends, members = [0], set[int]()
    for at, owner in enumerate(owners.tolist(), 1):
        members.add(owner)
        if len(members) >= least:
            ends.append(at)
            members.clear()
    if len(ends) == 1:
        return np.full(len(values), np.nan)
    ends[-1] = len(values)
    sizes = np.diff(ends)
    found = np.empty(len(values))
    chosen = ends[:-1] + sizes // 2
    if len(sizes) > 1:  # these become the bounds
        chosen[0], chosen[-1] = ends[1] - 1, ends[-2]
    found[order] = np.repeat(values[order][chosen], sizes)
    return found


class _Ranks:
    """The cells in which the bounds and the quantiles of one spline lie, by a total of `_counts`."""

    def __init__(self, call: Expression, edges: Numbers, total: Counts, least: int) -> None:
        self._call = call
        self._edges = edges
        self._least = least
        rows, self._shares = total.reshape(2, -1)
        beyond = least * PERSON if least > 1 else 1
        if self._shares.sum() < 2 * beyond:
            raise self._too_few()
        lowest = np.searchsorted(np.cumsum(self._shares), beyond)
        highest = len(rows) - 1 - np.searchsorted(np.cumsum(self._shares[::-1]), beyond)
        self._outer = [int(lowest), int(highest)]
        count = _inner_count(call) if call.arguments[1].value is None else 0
        self._ranks = (int(rows.sum()) - 1) * np.arange(1, count + 1) / (count + 1)  # R's quantiles of type 7
        around = np.column_stack([np.floor(self._ranks), np.ceil(self._ranks)])
        self._inner = np.searchsorted(np.cumsum(rows), around, side="right")
        self._cells = np.unique([*self._outer, *self._inner.ravel()])

    @property
    def is_settled(self) -> bool:
        span = self._edges[self._outer[1]] - self._edges[self._outer[0] + 1]
        return bool(np.diff(self._edges)[self._cells].max() <= span * (_AS_STATISTICS if self._least > 1 else _EXACT))

    def finer_edges(self) -> list[float]:
        parts = np.linspace(self._edges[self._cells], self._edges[self._cells + 1], _PARTS + 1)
        found: list[float] = np.unique([self._edges[0], *parts.ravel(), self._edges[-1]]).tolist()
        return found

    def knots(self) -> _Knots:
        """Raises CourseError if they do not part the rows."""
        inner, bounds = (each.value for each in self._call.arguments[1:3])
        if inner is None:
            pairs = zip(self._inner.tolist(), (self._ranks % 1).tolist(), strict=True)
            between = (self._value(low) * (1 - part) + self._value(high) * part for (low, high), part in pairs)
            inner = [float(f"{each:.14g}") for each in between]
        found = _Knots(list(inner), bounds or (self._value(self._outer[0]), self._value(self._outer[1])))
        is_crowded = self._shares.sum() < self._least * PERSON * (len(inner) + 1)
        if is_crowded or not _fits(self._call, found):
            raise self._too_few()
        return found

    def _value(self, cell: int) -> float:
        return roundest(float(self._edges[cell]), float(self._edges[cell + 1]))

    def _too_few(self) -> CourseError:
        return CourseError(
            f"course.formula has {self._call.text[:60]!r}, but too few rows or different values lie between its knots; "
            "lower df, or write both knots = c(50, 65) and Boundary.knots = c(20, 90)"
        )
