"""Reads the formula of a regression, in the notation of R. Nothing in it is ever run.

The terms are expanded as R's `terms` does it, and each step has a limit.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import product
from math import prod

from p2pfl.data.expression_syntax import Expression, blaming, expression_of, parse, spline_width
from p2pfl.data.grammar import Syntax, phrase_of, words_of
from p2pfl.data.names import listed, places_of
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = ["MAX_TERMS", "Formula", "OpenSpline", "read_formula", "spline_name"]

MAX_TERMS = 500
"""The most coefficients of a regression."""
_MAX_TOKENS, _MAX_ORDER = 500, 4
_MANY = f"expands to more than {MAX_TERMS} terms, or multiplies more than {_MAX_ORDER} factors; use fewer interactions"
_LIKE = "y ~ arm * sex + log(bmi)"
_OPERATORS = ("+", "-", "*", ":", "/", "%in%")
_OF_CONDITIONS = ("==", "!=", "<", "<=", ">", ">=", "!", "&")
_ROLES = ("strata", "cluster", "offset")

Factor = tuple[str, ...]
"""The columns of a factor. Only a spline has several."""
_Terms = list[frozenset[Factor]]


@dataclass
class OpenSpline:
    """A spline whose knots or bounds follow from the rows of all sites; see tables/methods/knots.py."""

    call: Expression
    spellings: list[str]
    """Each way in which the formula writes it."""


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
    has_intercept: bool = True
    takes_all: bool = False
    """Whether a dot stands for all other columns. There are no `terms` then."""
    splines: dict[str, OpenSpline] = field(default_factory=dict)
    """The open splines. Until the knots are known, each is one column with the values of its argument."""
    removed: list[str] = field(default_factory=list)
    """The columns whose terms have all been taken out. R still drops the rows that lack them."""

    @property
    def is_empty(self) -> bool:
        """Whether it has an outcome, but reads no feature, as y ~ 1."""
        return bool(self.response) and not self.terms and not self.takes_all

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
        of_condition = {"false": "0", "true": "1"}.get(reference.lower(), reference)
        if (at := next((at for at in places_of([reference, of_condition], values) if at >= 0), -1)) < 0:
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
        return _Expansion().whole(phrase_of(text, _LIKE, _MAX_TOKENS))


def spline_name(call: Expression) -> str:
    """The name of a spline. Those of its columns add a number to it."""
    return f"{call.kind}({call.arguments[0].text})"


def _limited(terms: Iterable[frozenset[Factor]]) -> _Terms:
    found: dict[frozenset[Factor], None] = {}
    for step, term in enumerate(terms):
        found[term] = None
        require(len(found) <= MAX_TERMS and len(term) <= _MAX_ORDER and step < 4 * MAX_TERMS, _MANY)
    return list(found)


def _expression(phrase: Syntax) -> Expression:
    """A factor or the outcome. Any name is that of a column here, and {a + b} is arithmetic."""
    phrase = phrase.bare()
    if phrase.kind == "{" and len(phrase.parts) == 1:
        return expression_of(phrase.parts[0])
    if phrase.kind == "word" and phrase.text.isidentifier():
        return Expression("column", value=phrase.text)
    return expression_of(phrase)


def _as_category(given: Expression) -> tuple[Expression, str | None]:
    """The values and the reference level of C(), factor() or relevel(). Listed levels remain part of the values."""
    if given.kind == "factor" and len(given.arguments) == 1:
        return _as_category(given.arguments[0])
    if given.kind not in ("C", "relevel"):
        return given, None
    x, inner = _as_category(given.arguments[0])
    reference = given.arguments[1].value
    return x, inner if reference is None else str(reference)


def _meaning(text: str) -> list[str]:
    """Equal for two spellings of one expression. Texts in quotes keep their capitals."""
    return [word[1:-1] if word[0] in "'\"" else name_key(word) for word in words_of(text)]


class _Expansion:
    """Fills a formula from the tree of its operators."""

    def __init__(self) -> None:
        self.formula = Formula()
        self.factors: dict[Factor, str] = {}  # in the order of the text, each with its role
        self.spellings: dict[str, tuple[str, list[str]]] = {}

    def whole(self, tree: Syntax) -> Formula:
        has_sides = tree.kind == "~" and tree.parts[0].kind != "~"
        require(has_sides, f"needs an outcome, one ~ and terms; write it like {_LIKE}")
        formula = self.formula
        left = _expression(tree.parts[0])
        outcomes = [each for each in left.arguments if each.text] if left.kind == "Surv" else [left]
        require(left.kind != "Surv" or len(outcomes) > 1, "has Surv() without events; write Surv(time, event)")
        formula.response = [self.column(each, f"outcome {at}") for at, each in enumerate(outcomes)]
        terms = sorted(filter(None, self.terms(tree.parts[1], is_added=True)), key=len)
        for term in terms:
            factors = tuple(each for each in self.factors if each in term)
            if role := max(self.factors[each] for each in factors):
                fix = "write a:factor(x) + strata(I(x))" if role == "strata" else "add it with +"
                require(len(term) == 1, f"has {role}() in an interaction; {fix}")
                formula.roles[role] += factors[0]
            else:
                formula.terms.append(factors)
        require(sum(prod(map(len, term)) for term in formula.terms) <= MAX_TERMS, _MANY)
        formula.removed = [name for each in self.factors if not any(each in term for term in terms) for name in each]
        formula.splines = {name: each for name, each in formula.splines.items() if name not in formula.removed}
        beside_dot = "has . with other terms; write y ~ . and list unwanted columns in data.drop, or name all terms"
        require(not formula.takes_all or not (formula.terms or formula.removed), beside_dot)
        return formula

    def terms(self, phrase: Syntax, *, is_added: bool | None) -> _Terms:
        """`is_added`: whether the phrase is added to the model or taken from it; None within a product."""
        is_grouped = phrase.kind == "("
        phrase = phrase.bare()
        sign = phrase.kind
        is_negation = sign == "!" and phrase.parts[0].kind in ("word", "call", "(")
        if sign in ("word", "call", "{") or is_negation or (is_grouped and sign in _OF_CONDITIONS):
            return self.single(phrase, is_added=is_added)
        if sign == "^":
            return self.power(phrase)
        fix = "use +, -, *, :, / and ^, or put arithmetic and conditions into I()"
        require(sign in _OPERATORS, f"has the operator {sign!r}; {fix}")
        side = is_added if sign in "+-" else None
        left = self.terms(phrase.parts[0], is_added=side) if len(phrase.parts) == 2 else []
        side = not side if sign == "-" and side is not None else side
        right = self.terms(phrase.parts[-1], is_added=side)
        if sign == "+":
            return _limited((*left, *right))
        if sign == "-":
            return [term for term in left if term not in right]
        require(all(right), f"has {sign} 1, which makes no term; leave it out, or put arithmetic into I()")
        if sign == "/":
            return _limited((*left, *(other.union(*left) for other in right)))
        if sign == "%in%":
            return _limited(one.union(*right) for one in left)
        products = _limited(one | other for one in left for other in right)
        return products if sign == ":" else _limited((*left, *right, *products))

    def power(self, phrase: Syntax) -> _Terms:
        found = base = self.terms(phrase.parts[0], is_added=None)
        power = _expression(phrase.parts[1]).value
        odd = f"has a power that makes no interactions of 2 to {_MAX_ORDER} factors; write (a + b)^2, or I(x^2)"
        require(power in range(2, _MAX_ORDER + 1) and len(base) > 1, odd)
        for _ in range(int(power) - 1):
            found = _limited(one | other for one in base for other in found)
        return found

    def single(self, phrase: Syntax, *, is_added: bool | None) -> _Terms:
        if phrase.text == ".":
            require(bool(is_added), "has . in a product or after a minus; name the terms")
            self.formula.takes_all = True
            return []
        if phrase.function == "c" or phrase.function == "interaction":
            fix = "write a * b, which gives the same fit" if phrase.function != "c" else "write I(x %in% c(1, 2))"
            raise ConfigError(f"has {phrase.function}() as a term; {fix}")
        if phrase.function == "strata" and len(phrase.parts) > 1:
            own = (Syntax("call", phrase.text, (each,), function="strata") for each in phrase.parts)
            return [frozenset([self.factor(_expression(each))]) for each in own]
        found = _expression(phrase)
        if found.kind != "constant" or found.value not in (0, 1):
            return [frozenset([self.factor(found)])]
        if is_added is None:
            require(found.value == 1, "has 0 in a product; add it with +")
        else:
            self.formula.has_intercept = is_added == bool(found.value)
        return [frozenset()]

    def factor(self, given: Expression) -> Factor:
        kind, names = given.kind, Factor()
        if given.is_open:
            names = (self.open_spline(given),)
        elif kind in ("ns", "bs") and given.arguments[-1].value is None:
            x, knots, bounds, *degree, _ = given.arguments
            fixed = ", ".join(map(str, ([*knots.value], [*bounds.value], *(each.value for each in degree))))
            for at in range(1, spline_width(given) + 1):
                names += (self.column(parse(f"{kind}({x.text}, {fixed}, {at})"), name=f"{spline_name(given)}{at}"),)
        elif kind in ("C", "factor", "relevel"):
            x, reference = _as_category(given)
            names = (self.column(x, f"C {reference}"),)
            self.formula.references[names[0]] = reference
        elif kind in _ROLES:
            x = given.arguments[0]
            names = (self.column(_as_category(x)[0] if kind == "strata" else x, kind),)
        else:
            names = (self.column(given),)
        self.factors[names] = kind * (kind in _ROLES)
        return names

    def open_spline(self, given: Expression) -> str:
        x, *fixed = given.arguments
        values = parse(f"as.numeric({x.text})")
        name = self.column(values, str([given.value, *(each.value for each in fixed)]), spline_name(given))
        self.formula.splines.setdefault(name, OpenSpline(given, [])).spellings.append(given.text)
        return name

    def column(self, given: Expression, use: str = "", name: str = "") -> str:
        """The name of the column with these values. A column has only one `use`."""
        fix = "leave it out, or put arithmetic into I()"
        require(bool(given.columns), f"has {given.text[:40]!r}, which reads no column; {fix}")
        text = "" if given.kind == "column" else parse(given.text).text
        name = name or text or given.value
        meaning = [use, *_meaning(text)]
        name, first = self.spellings.setdefault(name_key(name), (name, meaning))
        require(first == meaning, f"uses {name[:60]!r} in two ways; write it alike, or put one of them into I()")
        if text:
            self.formula.derive[name] = text
        return name
