"""Reads an expression into a tree of listed functions. The text may come from a peer, and is never run.

Python's parser only finds the structure, after all names and texts have been replaced by numbered placeholders. The SQL
parser of polars does not suit: it takes subqueries, and patterns that read columns without naming them.
"""

from __future__ import annotations

import ast
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate, pairwise
from typing import Any

from p2pfl.data.names import listed
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = ["FUNCTIONS", "Expression", "blaming", "checked_tokens", "in_sequence", "parse", "quoted", "spline_width"]

FUNCTIONS = {
    "abs": "x", "ceil": "x", "exp": "x", "floor": "x", "log": "x", "log2": "x", "log10": "x", "sqrt": "x", "I": "x",
    "year": "x", "is_missing": "x", "coalesce": "x y", "pmax": "x y", "pmin": "x y", "ifelse": "test yes no",
    "recode": "x codes default", "cut": "x breaks", "ns": "x knots bounds column", "bs": "x knots bounds degree column",
}  # fmt: skip
"""The parameters of each function."""
_OF_FORMULAS = {"C": "x ref", "Surv": "time time2 event", "strata": "x", "cluster": "x", "offset": "x"}
_DEFAULTS = {"default": None, "ref": None, "event": None, "column": None, "degree": 3.0}
_OPERATORS = {"Add", "Sub", "Mult", "Div", "Pow", "USub", "Not", "And", "Or", "Eq", "NotEq", "Lt", "LtE", "Gt", "GtE"}
_SPELLINGS = {"&": "and", "|": "or", "!": "not", "^": "**", **{word: word for word in ("and", "or", "not", "in")}}
_CONSTANTS = {"true": 1.0, "false": 0.0, "null": None}
_NAME, _NUMBER = r"[^\W\d][\w.]*", r"(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?"
_TOKEN = re.compile(rf"""`(?:[^`]|``)+`|'(?:[^']|'')*'|"(?:[^"]|"")*"|{_NAME}|{_NUMBER}|[<>=!]=|\*\*|%in%|\S""")
_MAX_LENGTH, _MAX_TOKENS, _MAX_BRACKETS, _MAX_DEPTH, _MAX_KNOTS, _MAX_DERIVED = 20_000, 2500, 20, 120, 20, 200
_SPLIT = "shorten it, or give its parts names in data.derive"


@dataclass(frozen=True, slots=True, eq=False)
class Expression:
    """A column, a constant, or an operator or function with its arguments."""

    kind: str
    arguments: tuple[Expression, ...] = ()
    value: Any = None
    """The name of a column, or a constant: a number, a text, None, or a tuple of these."""
    text: str = field(default="", kw_only=True)
    """As it was written."""

    def parts(self) -> Iterator[Expression]:
        """All expressions in this one, from the inside, and then itself."""
        for argument in self.arguments:
            yield from argument.parts()
        yield self

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return list(dict.fromkeys(each.value for each in self.parts() if each.kind == "column"))


@contextmanager
def blaming(setting: str) -> Iterator[None]:
    """Begin the sentence of a ConfigError with the setting that has the expression."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{setting} {error}") from None


def quoted(text: str, mark: str = "`") -> str:
    """The name of a column as part of an expression; with the mark ', a text."""
    return mark + text.replace(mark, 2 * mark) + mark


def checked_tokens(text: str, most: int = _MAX_TOKENS) -> list[re.Match[str]]:
    """The words and signs of a text. Raises ConfigError if it is too long or too deep for a parser to see it."""
    require(len(text) <= _MAX_LENGTH, f"has more than {_MAX_LENGTH:,} characters; {_SPLIT}")
    tokens = list(_TOKEN.finditer(text))
    depths = accumulate((each[0] in "([{") - (each[0] in ")]}") for each in tokens)
    require(max(depths, default=0) <= _MAX_BRACKETS, f"has more than {_MAX_BRACKETS} levels of brackets; {_SPLIT}")
    require(len(tokens) <= most, f"has more than {most:,} words and signs; {_SPLIT}")
    for word in (each[0] for each in tokens):
        known = len(word) > 1 or re.fullmatch(rf"{_NAME}|[-0-9+*/^<>=!&|()\[\]{{}},:~]", word)
        odd = f"has {word[:40]!r}, which is not allowed; write texts in 'quotes', and odd names in `backticks`"
        require(bool(known) and not word.startswith("__"), odd)
    return tokens


@lru_cache(maxsize=512)
def parse(text: str, *, factor: bool = False) -> Expression:
    """Read an expression, or a `factor` of a formula. Raises ConfigError with a sentence for `blaming`.

    >>> parse("ph.ecog > 1 & `body mass` / m^2 < 30").columns
    ['ph.ecog', 'body mass', 'm']
    """
    reader = _Reader(text, factor)
    try:
        tree = ast.parse(" ".join(reader.words), mode="eval")
    except (SyntaxError, RecursionError, MemoryError):
        raise ConfigError(f"has {text[:60]!r}, which cannot be read; write it like age >= 18 and sex == 'f'") from None
    return reader.read(tree.body, 0)


class _Reader:
    """Translates Python's tree, and refuses all that is not listed."""

    def __init__(self, text: str, factor: bool) -> None:
        self.text, self.factor, self.tokens = text, factor, checked_tokens(text)
        self.words = [
            _SPELLINGS.get(each[0].lower()) or (f"_{at}" if re.match(r"[\w.`'\"]", each[0]) else each[0])
            for at, each in enumerate(self.tokens)
        ]
        starts = accumulate((len(word) + 1 for word in self.words), initial=0)
        self.places = {start: at for at, start in enumerate(starts)}

    def written(self, node: ast.expr) -> str:
        first, after = self.places.get(node.col_offset, 0), self.places.get((node.end_col_offset or 0) + 1, 0)
        return self.text[self.tokens[first].start() : self.tokens[after - 1].end()]

    def read(self, node: ast.expr, depth: int) -> Expression:
        require(depth <= _MAX_DEPTH, f"has more than {_MAX_DEPTH} operations within each other; {_SPLIT}")
        text = self.written(node)
        match node:
            case ast.Name():
                return _leaf(text)
            case ast.Call(func=ast.Name()):
                return self.call(node, depth)
            case ast.Compare(ops=[ast.In() | ast.NotIn() as sign], comparators=[among]):
                return Expression(type(sign).__name__, (self.read(node.left, depth + 1), self.list(among)), text=text)
            case ast.Compare(ops=[first], comparators=[right]):
                kind, inner = type(first).__name__, [node.left, right]
            case ast.BinOp() | ast.UnaryOp() | ast.BoolOp():
                kind = type(node.op).__name__
                inner = [each for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)]
            case _:
                kind, inner = "", []
        require(kind in _OPERATORS, f"has {text[:60]!r}, which is not allowed; use arithmetic and single comparisons")
        return Expression(kind, tuple(self.read(each, depth + 1) for each in inner), text=text)

    def constant(self, node: ast.expr) -> Any:
        found = _leaf(text := self.written(node))
        require(found.kind == "constant", f"has {text[:60]!r} in place of a constant; write a number or a 'text'")
        return found.value

    def list(self, node: ast.expr, *, pairs: bool = False) -> Expression:
        if pairs and isinstance(node, ast.Dict) and all(node.keys):
            items = [each for pair in zip(node.keys, node.values, strict=True) for each in pair if each]
        elif not pairs and isinstance(node, ast.List | ast.Tuple):
            items = node.elts
        else:
            like = "{1: 'm', 2: 'f'}" if pairs else "[1, 2]"
            raise ConfigError(f"has {self.written(node)[:60]!r} in place of a list; write it like {like}")
        return Expression("list", value=tuple(map(self.constant, items)))

    def call(self, node: ast.Call, depth: int) -> Expression:
        name, outer = self.written(node.func), self.factor and not depth
        known = FUNCTIONS | _OF_FORMULAS if outer else FUNCTIONS
        require(name in known, f"has the function {name[:40]!r}, which is not allowed; choose from {', '.join(known)}")
        names = known[name].split()
        given = dict(zip(names, node.args, strict=False))
        given |= {self.tokens[int(each.arg[1:])][0]: each.value for each in node.keywords if each.arg}
        fits = len(given) == len(node.args) + len(node.keywords) and {*names} - {*_DEFAULTS} <= {*given} <= {*names}
        require(fits, f"has other arguments than {name} takes; write {name}({', '.join(names)})")
        arguments = []
        for key in names:
            if key in ("knots", "bounds", "breaks", "codes"):
                arguments.append(self.list(given[key], pairs=key == "codes"))
            elif key not in given or key in ("ref", "column", "degree"):
                value = self.constant(given[key]) if key in given else _DEFAULTS[key]
                arguments.append(Expression("constant", value=value))
            else:
                arguments.append(self.read(given[key], depth + 1))
        found = Expression(name, tuple(arguments), text=self.written(node))
        if name == "cut":
            require(_rises(arguments[1].value), f"has odd breaks in cut; give 1 to {_MAX_KNOTS} rising numbers")
        elif name in ("ns", "bs"):
            allowed = (*range(1, (width := spline_width(found)) + 1), *[None] * outer)
            require(arguments[-1].value in allowed, f"has {name} with {width} columns; choose one, as in column=1")
        return found


def _leaf(word: str) -> Expression:
    if word[0] in "`'\"" and _TOKEN.fullmatch(word):
        inner = word[1:-1].replace(2 * word[0], word[0])
        return Expression("column" if word[0] == "`" else "constant", value=inner, text=word)
    if re.fullmatch(f"-?{_NUMBER}", word):
        require(math.isfinite(float(word)), f"has the number {word[:40]}, which is too large; write a smaller one")
        return Expression("constant", value=float(word), text=word)
    kind = "constant" if word.lower() in _CONSTANTS else "column"
    return Expression(kind, value=_CONSTANTS.get(word.lower(), word), text=word)


def _rises(values: tuple[Any, ...]) -> bool:
    numbers = 0 < len(values) <= _MAX_KNOTS and all(isinstance(each, float) for each in values)
    return numbers and all(low < high for low, high in pairwise(values))


def spline_width(spline: Expression) -> int:
    """The number of columns of `ns` or `bs`. Raises ConfigError for odd knots or an odd degree."""
    knots, bounds, degree = (each.value for each in spline.arguments[1:4])
    fits = len(bounds) == 2 and _rises((bounds[0], *knots, bounds[1]))
    require(fits, f"has odd knots in {spline.kind}; give up to {_MAX_KNOTS - 2} rising numbers between two bounds")
    require(spline.kind == "ns" or degree in range(1, 6), "has an odd degree in bs; choose one from 1 to 5")
    return len(knots) + (1 if spline.kind == "ns" else int(degree))


def in_sequence(derive: Mapping[str, str]) -> dict[str, Expression]:
    """The expressions of data.derive, each after those that it reads. Raises ConfigError.

    The order in which they are written does not matter, because the hash of a course does not cover it.
    """
    small = len(derive) <= _MAX_DERIVED and sum(map(len, (*derive, *derive.values()))) <= _MAX_LENGTH
    require(small, f"data.derive has more than {_MAX_DERIVED} columns or {_MAX_LENGTH:,} characters; derive fewer")
    apart = len({*map(name_key, derive)} - {""}) == len(derive)
    require(apart, "data.derive has an empty name, or two that differ only in capitals and spaces; rename one")
    found, spelt = {}, {name_key(name): name for name in derive}
    for name in sorted(derive):
        with blaming(f"data.derive: {name[:60]!r}"):
            found[name] = parse(derive[name])
    needs = {name: [spelt[key] for key in map(name_key, each.columns) if key in spelt] for name, each in found.items()}
    try:
        return {name: found[name] for name in TopologicalSorter(needs).static_order()}
    except CycleError as error:
        raise ConfigError(f"data.derive: {listed(error.args[1][:1])} needs itself; give it a new name") from None
