"""Finds what expressions take each column for: numbers, dates or texts. It looks at no cell."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.data.expression_syntax import Expression, in_sequence, parse
from p2pfl.data.names import places_of
from p2pfl.text import name_key

__all__ = ["DATE", "CellKind", "ColumnUse", "column_uses"]

CellKind = Literal["number", "date", "quantity", "text", "any"]
"""A `quantity` is a number or a date. `any`: nothing tells the kind, as in `a == b` or `is_missing(a)`."""
DATE = re.compile(r"\d{4}-\d\d-\d\d")
_EQUALITIES = ("Eq", "NotEq", "In", "NotIn")
_NAMING = ("cut", "bands", "factor", "relevel", "interaction")
_ORDERS = ("Lt", "LtE", "Gt", "GtE")


@dataclass(frozen=True, slots=True)
class ColumnUse:
    """The way in which a course uses one column."""

    kind: CellKind
    texts: tuple[str, ...] = ()
    """All texts that its cells may be compared with. The course has them, so they are no secret."""
    listed: tuple[str, ...] = ()
    """The categories or classes that the course lists for it."""
    is_joined: bool = False
    """Whether its cells meet those of another column."""
    sought: tuple[str | float, ...] = ()
    """The constants that an expression looks for in this very column, as in `sex == 'f'`."""

    @property
    def has_numbers(self) -> bool:
        """Whether the cells are numbers or dates."""
        return self.kind not in ("text", "any")


@dataclass(eq=False)
class _Kind:
    """That which is known about values that must be of one kind, because they are compared or chosen between."""

    marks: set[CellKind] = field(default_factory=set)
    texts: list[str] = field(default_factory=list)
    listed: list[str] = field(default_factory=list)
    columns: set[str] = field(default_factory=set)
    merged: _Kind | None = None

    @property
    def root(self) -> _Kind:
        found = self
        while found.merged is not None:
            found = found.merged
        return found

    @property
    def names(self) -> tuple[str, ...]:
        """The listed categories, and the texts that are no other spelling of one."""
        places = places_of(self.texts, self.listed)
        further = (text for text, place in zip(self.texts, places, strict=True) if place < 0)
        return tuple(dict.fromkeys((*self.listed, *further)))

    @property
    def settled(self) -> CellKind:
        exact = self.marks & {"number", "date"}
        if len(exact) == 1:
            return next(iter(exact))
        if self.marks - {"text"}:
            return "quantity"
        return "text" if self.marks else "any"


def _common(kinds: Iterable[_Kind]) -> _Kind:
    first, *others = dict.fromkeys(each.root for each in kinds)
    for other in others:
        first.marks |= other.marks
        first.texts += other.texts
        first.listed += other.listed
        first.columns |= other.columns
        other.merged = first
    return first


def _of_constant(value: object) -> _Kind:
    if isinstance(value, str):
        return _Kind({"date"}) if DATE.fullmatch(value) else _Kind({"text"}, [value])
    return _Kind() if value is None else _Kind({"number"})


def _is_bare_factor(expression: Expression) -> bool:
    return expression.kind == "factor" and len(expression.arguments) == 1


class _Inference:
    def __init__(self) -> None:
        self.kinds: dict[str, _Kind] = {}
        self.derived: dict[str, Expression] = {}
        self.sought: dict[str, list[str | float]] = {}

    def _is_derived(self, expression: Expression) -> bool:
        return expression.kind == "column" and name_key(expression.value) in self.derived

    def of_column(self, name: str) -> _Kind:
        key = name_key(name)
        return self.kinds.setdefault(key, _Kind(columns={key}))

    def of(self, expression: Expression) -> _Kind:
        kind, arguments = expression.kind, expression.arguments
        if kind == "column":
            return self.of_column(expression.value)
        if kind == "constant":
            return _of_constant(expression.value)
        if kind == "list":
            return _common([_Kind(), *map(_of_constant, expression.value)])
        if kind == "recode":
            return self._of_recode(*arguments)
        if kind in _NAMING:
            return self._of_categories(kind, *arguments)
        return self._of_function(kind, arguments)

    def _of_function(self, kind: str, arguments: Sequence[Expression]) -> _Kind:
        given = [self.of(each) for each in arguments]
        if kind in ("I", "coalesce"):
            return _common(given)
        if kind == "ifelse":
            given[0].root.marks.add("quantity")
            return _common(given[1:])
        if kind in _EQUALITIES:
            _common(given[:2])
            self._seek(arguments[0], arguments[1])
            self._seek(arguments[1], arguments[0])
        elif kind in _ORDERS:
            _common([_Kind({"quantity"}), *given])
        elif kind not in ("is_missing", "is.na"):
            for each in given:
                each.root.marks.add("date" if kind in ("year", "as.Date") else "quantity")
        return _Kind({"quantity"})

    def _of_categories(self, kind: str, x: Expression, *others: Expression) -> _Kind:
        found = self.of(x)
        if kind == "relevel" or (kind == "factor" and not others):
            return found
        if kind == "factor":
            _common([found, self.of(others[0])])
            self._seek(x, others[0])
        elif kind == "interaction":  # its names are made of both, so each needs a single spelling
            for each in (found, *map(self.of, others)):
                each.root.marks.add("text")
                each.root.columns.add("")
        else:
            found.root.marks.add("quantity")
        return _Kind({"text"})

    def _of_recode(self, x: Expression, codes: Expression, default: Expression) -> _Kind:
        old = Expression("list", value=codes.value[::2])
        _common([self.of(x), self.of(old)])
        self._seek(x, old)
        return _common([self.of(default), *map(_of_constant, codes.value[1::2])])

    def _seek(self, column: Expression, among: Expression) -> None:
        while column.kind in ("I", "coalesce", "relevel") or self._is_derived(column) or _is_bare_factor(column):
            column = column.arguments[0] if column.arguments else self.derived[name_key(column.value)]
        if column.kind == "column" and among.kind in ("constant", "list"):
            values = among.value if among.kind == "list" else [among.value]
            self.sought.setdefault(name_key(column.value), []).extend(each for each in values if each is not None)


def column_uses(
    derive: Mapping[str, str], where: str = "", listed: Mapping[str, ColumnUse] | None = None
) -> dict[str, ColumnUse]:
    """The use of each column that is read, derived or `listed`, by its `name_key`.

    >>> uses = column_uses({"late": "coalesce(end, start) > '2024-01-31'"}, "sex == 'f' and kg / m > 2")
    >>> {name: use.kind for name, use in uses.items()}
    {'end': 'date', 'start': 'date', 'late': 'quantity', 'sex': 'text', 'kg': 'quantity', 'm': 'quantity'}
    """
    inference = _Inference()
    given = {name_key(name): use for name, use in (listed or {}).items()}
    for key, use in given.items():
        inference.kinds[key] = _Kind({use.kind} - {"any"}, [*use.texts], [*use.listed], {key})
    for name, expression in in_sequence(derive).items():
        made = inference.of(expression)
        inference.derived[name_key(name)] = expression
        _common([inference.of_column(name), made]).columns.discard(name_key(name))
    if where:
        inference.of(parse(where, subset=True)).root.marks.add("quantity")
    return {
        key: ColumnUse(
            each.root.settled,
            each.root.names,
            given[key].listed if key in given else (),
            is_joined=len(each.root.columns) > 1,
            sought=tuple(dict.fromkeys(inference.sought.get(key, ()))),
        )
        for key, each in inference.kinds.items()
    }
