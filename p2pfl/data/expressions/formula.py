"""Reads the formula of a regression, in the notation of R. Nothing in it is ever run.

`formulaic` only finds the tree of the operators. The terms are expanded here, where each step has a limit.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import product
from math import prod
from typing import Any

from p2pfl.data.expression_syntax import Expression, blaming, checked_tokens, parse, spline_width
from p2pfl.data.names import listed, places_of
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = ["MAX_TERMS", "Formula", "read_formula"]

MAX_TERMS = 500
"""The most coefficients of a regression."""
_MAX_TOKENS, _MAX_ORDER = 500, 4
_MANY = f"expands to more than {MAX_TERMS} terms, or multiplies more than {_MAX_ORDER} factors; use fewer interactions"
_LIKE = "write it like y ~ arm * sex + log(bmi)"
_ROLES = ("strata", "cluster", "offset")

Factor = tuple[str, ...]
"""The columns of a factor. Only a spline has several."""
_Terms = list[frozenset[Factor]]


@dataclass
class Formula:
    """The meaning of a formula, by the names of columns. It is shared, so only this module changes it."""

    response: list[str] = field(default_factory=list)
    """The label, after the one or two times of `Surv`."""
    terms: list[tuple[Factor, ...]] = field(default_factory=list)
    """In the order of R."""
    roles: dict[str, list[str]] = field(default_factory=lambda: {role: [] for role in _ROLES})
    derive: dict[str, str] = field(default_factory=dict)
    """The expressions of the columns that it computes."""
    references: dict[str, str | None] = field(default_factory=dict)
    """The columns in `C`, each with its reference level if it names one."""

    @property
    def features(self) -> list[str]:
        """The columns of its terms."""
        return list(dict.fromkeys(name for term in self.terms for factor in term for name in factor))

    @property
    def interactions(self) -> list[tuple[str, ...]]:
        """Each set of columns that is multiplied."""
        return [names for term in self.terms if len(term) > 1 for names in product(*term)]

    def ordered(self, column: str, values: list[str], error: type[Exception] = ConfigError) -> list[str]:
        """The categories of a column, with its reference level first. Raises `error` if that is none of them."""
        if (reference := self.references.get(column)) is None:
            return values
        if (at := places_of([reference], values)[0]) < 0:
            fix = f"choose from {listed(values)}, or list it in data.categories if it is rare"
            raise error(f"course.formula has the reference {reference!r}, which {column!r} does not have; {fix}")
        return [values[at], *values[:at], *values[at + 1 :]]


@lru_cache(maxsize=64)
def read_formula(text: str) -> Formula:
    """The meaning of course.formula, which may be empty. Raises ConfigError.

    >>> read_formula("y ~ a * log(b)").terms
    [(('a',),), (('log(b)',),), (('a',), ('log(b)',))]
    """
    if not text:
        return Formula()
    with blaming("course.formula"):
        checked_tokens(text, _MAX_TOKENS)
        return _Expansion().whole(_tree(text))


def _tree(text: str) -> Any:
    from formulaic.errors import FormulaicError  # noqa: PLC0415 - it loads pandas and scipy, which takes a second
    from formulaic.parser import DefaultOperatorResolver, algos  # noqa: PLC0415 - as above

    try:
        return algos.tokens_to_ast(algos.tokenize(text), DefaultOperatorResolver())
    except FormulaicError as error:
        raise ConfigError(f"cannot be read ({str(error).splitlines()[0][:100].rstrip('.')}); {_LIKE}") from None
    except AttributeError:  # formulaic stumbles over (a]
        raise ConfigError(f"has brackets that do not match; {_LIKE}") from None


def _sign(node: Any) -> str:
    """The operator of a node with two sides; empty for any other."""
    return str(node.operator.symbol) if len(getattr(node, "args", ())) == 2 else ""


def _limited(terms: Iterable[frozenset[Factor]]) -> _Terms:
    found: dict[frozenset[Factor], None] = {}
    for step, term in enumerate(terms):
        found[term] = None
        require(len(found) <= MAX_TERMS and len(term) <= _MAX_ORDER and step < 4 * MAX_TERMS, _MANY)
    return list(found)


class _Expansion:
    """Fills a formula from the tree of its operators."""

    def __init__(self) -> None:
        self.formula = Formula()
        self.factors: dict[Factor, str] = {}  # in the order of the text, each with its role
        self.spellings: dict[str, tuple[str, str]] = {}

    def whole(self, tree: Any) -> Formula:
        require(_sign(tree) == "~", f"needs an outcome, one ~ and terms; {_LIKE}")
        formula, left = self.formula, self.expression(tree.args[0])
        outcomes = [each for each in left.arguments if each.text] if left.kind == "Surv" else [left]
        formula.response = [self.column(each, f"outcome {at}") for at, each in enumerate(outcomes)]
        for term in sorted(filter(None, self.terms(tree.args[1])), key=len):
            factors = tuple(each for each in self.factors if each in term)
            if role := max(self.factors[each] for each in factors):
                require(len(term) == 1, f"has {role}() in an interaction; add it with +")
                formula.roles[role] += factors[0]
            else:
                formula.terms.append(factors)
        require(sum(prod(map(len, term)) for term in formula.terms) <= MAX_TERMS, _MANY)
        return formula

    def terms(self, node: Any) -> _Terms:
        if not (sign := _sign(node)):
            found = self.expression(node)
            return [frozenset() if found.value == 1 else frozenset([self.factor(found)])]
        found_terms = left = self.terms(node.args[0])
        if sign in ("^", "**"):
            power = self.expression(node.args[1]).value
            odd = f"has a power that makes no interactions of 2 to {_MAX_ORDER} factors; write (a + b)^2, or I(x^2)"
            require(power in range(2, _MAX_ORDER + 1) and len(left) > 1, odd)
            for _ in range(int(power) - 1):
                found_terms = _limited(one | other for one in left for other in found_terms)
            return found_terms
        require(sign in "+-*:", f"has the operator {sign!r}; use +, -, *, : and ^, or put arithmetic into I()")
        right = self.terms(node.args[1])
        require(sign == "+" or all(right), f"has {sign} 1, but the intercept cannot be changed; leave that out")
        if sign == "-":
            return [term for term in left if term not in right]
        products = [] if sign == "+" else _limited(one | other for one in left for other in right)
        return products if sign == ":" else _limited((*left, *right, *products))

    def expression(self, node: Any) -> Expression:
        require(hasattr(node, "token"), f"has an operator in place of a column; {_LIKE}")
        if node.kind.value == "name":
            return Expression("column", value=node.token)
        return parse(node.token, factor=True)

    def factor(self, given: Expression) -> Factor:
        kind, names = given.kind, Factor()
        if kind in ("ns", "bs") and given.arguments[-1].value is None:
            x, knots, bounds, *degree, _ = given.arguments
            fixed = ", ".join(map(str, ([*knots.value], [*bounds.value], *(each.value for each in degree))))
            for at in range(1, spline_width(given) + 1):
                names += (self.column(parse(f"{kind}({x.text}, {fixed}, {at})"), name=f"{kind}({x.text}){at}"),)
        elif kind == "C":
            x, ref = given.arguments
            names = (self.column(x, f"C {ref.value}"),)
            self.formula.references[names[0]] = None if ref.value is None else str(ref.value)
        else:
            names = (self.column(given.arguments[0], kind) if kind in _ROLES else self.column(given),)
        self.factors[names] = kind * (kind in _ROLES)
        return names

    def column(self, given: Expression, use: str = "", name: str = "") -> str:
        """The name of the column with these values. A column has only one `use`."""
        require(bool(given.columns), f"has {given.text[:40]!r}, which reads no column; leave it out")
        text = "" if given.kind == "column" else parse(given.text).text
        name, meaning = name or text or given.value, use + name_key(text)
        name, first = self.spellings.setdefault(name_key(name), (name, meaning))
        require(first == meaning, f"uses {name[:60]!r} in two ways; write it alike, or put one of them into I()")
        if text:
            self.formula.derive[name] = text
        return name
