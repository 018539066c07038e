"""Reads an expression into a tree of listed functions. The text may come from a peer, and is never run.

A spelling of R has R's meaning, or is refused with one that has. Lists in [square brackets] are not R's.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any

from p2pfl.data.grammar import MAX_LENGTH, NUMBER, Syntax, check_depth, phrase_of
from p2pfl.data.names import TRUTHS, listed
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = [
    "FUNCTIONS",
    "GROUPED_BINOMIAL",
    "Expression",
    "blaming",
    "expression_of",
    "in_sequence",
    "parse",
    "quoted",
    "spline_width",
]  # fmt: skip

FUNCTIONS = {
    "abs": "x", "ceiling": "x", "exp": "x", "floor": "x", "log": "x base?", "log1p": "x", "log2": "x", "log10": "x",
    "sqrt": "x", "round": "x digits?", "trunc": "x", "as.numeric": "x", "as.Date": "x", "I": "x", "year": "x",
    "is.na": "x", "is_missing": "x", "coalesce": "x y", "pmax": "x y", "pmin": "x y", "ifelse": "test yes no",
    "recode": "x codes default?", "cut": "x breaks labels? include.lowest? right?", "factor": "x levels? labels?",
    "as.logical": "x", "relevel": "x ref", "interaction": "x y", "ns": "x df? knots? Boundary.knots? column?",
    "bs": "x df? knots? degree? Boundary.knots? column?",
}  # fmt: skip
"""The parameters of each function. Those with a ? are optional."""
_OF_FORMULAS = {"C": "x ref?", "Surv": "time time2? event?", "strata": "x", "cluster": "x", "offset": "x"}
_WITH_BRACKETS = {
    "cut": "x breaks", "ns": "x knots? Boundary.knots? column?", "bs": "x knots? Boundary.knots? degree? column?",
}  # fmt: skip
"""The parameters of those functions whose second argument is a list in brackets."""
_SYNONYMS = {"ceil": "ceiling", "as.factor": "factor", "as.double": "as.numeric", "as.integer": "trunc"}
_OPERATORS = {
    "+": "Add", "-": "Sub", "*": "Mult", "/": "Div", "^": "Pow", "%%": "Mod", "%/%": "FloorDiv", "&": "And", "|": "Or",
    "==": "Eq", "!=": "NotEq", "<": "Lt", "<=": "LtE", ">": "Gt", ">=": "GtE",
}  # fmt: skip
_PREFIXES = {"-": "USub", "+": "as.numeric", "!": "Not"}
_CONDITIONS = {"Eq", "NotEq", "Lt", "LtE", "Gt", "GtE", "Not", "And", "Or", "In", "NotIn", "is_missing", "is.na"}
_FACTORS = {"factor", "relevel", "bands", "interaction"}
_TAKING_FACTORS = {"Eq", "NotEq", "In", "NotIn", "is_missing", "is.na", "I", "recode", *_OF_FORMULAS, *_FACTORS} - {
    "bands"
}
_CONSTANTS = {"true": 1.0, "false": 0.0, "null": None}
GROUPED_BINOMIAL = "give successes and failures a row each, with the outcome 1 or 0 and their number in course.weight"
_OF_ALL_ROWS = "it needs the rows of all sites, so get the number from the method statistics, and write"
_INSTEAD = {
    "poly": "write x + I(x^2), which gives the same fit",
    "scale": f"{_OF_ALL_ROWS} I((x - 61.5) / 9.8)",
    **dict.fromkeys(("mean", "median", "sd", "quantile", "min", "max"), f"{_OF_ALL_ROWS} it in its place"),
    "ordered": "write factor(x), which gives the same fit",
    "as.ordered": "write factor(x), which gives the same fit",
    "as.character": "write factor(x)",
    "droplevels": "write factor(x)",
    "between": "write x >= low & x <= high",
    "xor": "write (a) != (b)",
    "complete.cases": "write !is.na(a) & !is.na(b)",
    "difftime": "write end - start, which gives days",
    "cbind": GROUPED_BINOMIAL,
    "c": "a list belongs after %in%, as in x %in% c(1, 2)",
}
_MAX_KNOTS, _MAX_ITEMS, _MAX_LISTED, _MAX_DERIVED = 20, 1000, 10_000, 200
_LIKE = "age >= 18 & sex == 'f'"


@dataclass(frozen=True, slots=True, eq=False)
class Expression:
    """A column, a constant, or an operator or function with its arguments."""

    kind: str
    arguments: tuple[Expression, ...] = ()
    value: Any = None
    """The name of a column, or a constant: a number, a text, None, or a tuple of these. Of a spline: its `df`."""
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

    @property
    def is_open(self) -> bool:
        """Whether this is a spline whose knots or bounds follow from the rows of all sites."""
        return self.kind in ("ns", "bs") and None in (self.arguments[1].value, self.arguments[2].value)

    def is_condition(self, is_truth: Callable[[str], bool]) -> bool:
        """Whether its values are TRUE and FALSE. `is_truth` tells that of a column."""
        if self.kind == "column":
            return is_truth(self.value)
        if self.kind == "constant":
            return self.text.lower() in ("true", "false")
        if self.kind in ("I", "ifelse", "coalesce"):
            results = self.arguments[1:] if self.kind == "ifelse" else self.arguments
            known = [each for each in results if each.kind != "constant" or each.value is not None]
            return bool(known) and all(each.is_condition(is_truth) for each in known)
        return self.kind in _CONDITIONS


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


@lru_cache(maxsize=512)
def parse(text: str, *, subset: bool = False) -> Expression:
    """Read an expression, which may choose a `subset` of rows. Raises ConfigError with a sentence for `blaming`.

    >>> parse("ph.ecog > 1 & `body mass` / m^2 < 30").columns
    ['ph.ecog', 'body mass', 'm']
    """
    found = _Reader(subset=subset).read(phrase_of(text, _LIKE), 0)
    _check_lists([found])
    return found


def _check_lists(expressions: Iterable[Expression]) -> None:
    """Each listed value costs a pass over the rows, and 1:1000 makes many of them from a short text."""
    count = sum(len(part.value or ()) for each in expressions for part in each.parts() if part.kind == "list")
    require(count <= _MAX_LISTED, f"lists more than {_MAX_LISTED:,} values; compare with < and > in their place")


def expression_of(factor: Syntax) -> Expression:
    """Read a factor of a formula. Raises ConfigError with a sentence for `blaming`."""
    return _Reader(in_formula=True).read(factor, 0)


@dataclass(frozen=True, slots=True)
class _Reader:
    """Gives phrases their meaning, and refuses all that is not listed."""

    subset: bool = False
    in_formula: bool = False

    def read(self, phrase: Syntax, depth: int) -> Expression:
        check_depth(depth)
        phrase = phrase.bare()
        if phrase.kind == "word":
            return _leaf(phrase.text)
        if phrase.kind == "call":
            found = self._call(phrase, depth)
        elif phrase.kind in ("%in%", "in", "not-in"):
            found = self._choice(phrase, depth)
        else:
            kind = (_PREFIXES if len(phrase.parts) == 1 else _OPERATORS).get(phrase.kind)
            odd = f"has {phrase.text[:60]!r}, which is not allowed; use arithmetic and single comparisons"
            require(kind is not None, odd)
            found = Expression(str(kind), tuple(self.read(each, depth + 1) for each in phrase.parts), text=phrase.text)
            _check_order(found)
        has_factor = any(_unwrapped(each).kind in _FACTORS for each in found.arguments)
        as_numbers = f"has {phrase.text[:60]!r}, where R would take the places of a factor's levels, or nothing"
        require(not has_factor or found.kind in _TAKING_FACTORS, f"{as_numbers}; use the column itself, or ifelse()")
        return found

    def _choice(self, phrase: Syntax, depth: int) -> Expression:
        """The third argument is the result of `in` for a missing cell. R's %in% is never missing."""
        x, among = phrase.parts
        values = _items(among)
        of_missing = float(None in values) if phrase.kind == "%in%" or self.subset else None
        known = values if of_missing is None else tuple(each for each in values if each is not None)
        arguments = self.read(x, depth + 1), Expression("list", value=known), Expression("constant", value=of_missing)
        return Expression("NotIn" if phrase.kind == "not-in" else "In", arguments, text=phrase.text)

    def _call(self, phrase: Syntax, depth: int) -> Expression:
        name = _SYNONYMS.get(phrase.function, phrase.function)
        is_outer = self.in_formula and not depth
        known = FUNCTIONS | _OF_FORMULAS if is_outer else FUNCTIONS
        fix = _INSTEAD.get(name, f"choose from {', '.join(known)}")
        require(name in known, f"has the function {name[:40]!r}, which is not allowed; {fix}")
        unnamed = [each for each in phrase.parts if not each.keyword]
        second = next((each for each in phrase.parts if each.keyword == "breaks"), (*unnamed, phrase, phrase)[1])
        has_brackets = name in _WITH_BRACKETS and second.bare().kind in ("[", "(")
        given = _arguments(phrase, _WITH_BRACKETS[name] if has_brackets else known[name])
        x = self._value(given, known[name].split()[0], depth)
        match name:
            case "ns" | "bs":
                return _spline(phrase, x, given, is_outer=is_outer)
            case "cut" if has_brackets:
                fixed = [Expression("list", value=_items(given["breaks"]))]
                require(_rises(fixed[0].value), f"has odd breaks in cut; give 1 to {_MAX_KNOTS} rising numbers")
            case "cut":
                return Expression("bands", (x, *_bands(given)), text=phrase.text)
            case "factor":
                fixed = _levels(given)
            case "relevel" | "C":
                fixed = [Expression("constant", value=_constant(given["ref"]) if "ref" in given else None)]
                by_place = "has relevel with a number, which R reads as a place; name the level, as in ref = '2'"
                require(name == "C" or isinstance(fixed[0].value, str), by_place)
            case "round":
                fixed = [Expression("constant", value=_constant(given["digits"]) if "digits" in given else 0.0)]
                require(fixed[0].value in range(-9, 10), "has odd digits in round; give a whole number from -9 to 9")
            case "recode":
                fixed = [Expression("list", value=_pairs(given["codes"])), self._value(given, "default", depth)]
            case "as.logical":
                return Expression("NotEq", (x, Expression("constant", value=0.0)), text=phrase.text)
            case "log" if "base" not in given:
                fixed = []
            case _:
                fixed = [self._value(given, key.rstrip("?"), depth) for key in known[name].split()[1:]]
        return Expression(name, (x, *fixed), text=phrase.text)

    def _value(self, given: Mapping[str, Syntax], key: str, depth: int) -> Expression:
        """An argument. NA is missing only where a result is expected, since it is also the name of sodium."""
        if key not in given:
            return Expression("constant")
        if key in ("yes", "no", "default") and re.fullmatch("NA(_(real|integer|character)_)?", given[key].text):
            return Expression("constant", text=given[key].text)
        return self.read(given[key], depth + 1)


def _check_order(comparison: Expression) -> None:
    """R compares ordered factors by their levels, whose order a site with a plain file does not have."""
    if comparison.kind not in ("Lt", "LtE", "Gt", "GtE"):
        return
    for text in (each.value for each in comparison.arguments if each.kind == "constant"):
        if isinstance(text, str) and not re.search(r"\d|^[+-]?inf$", text.lower()) and text.lower() not in TRUTHS:
            raise ConfigError(
                f"has {comparison.text[:60]!r}, but categories have no order here; list the wanted ones, as in "
                f"x %in% c({text[:40]!r}, 'another')"
            )


def _unwrapped(expression: Expression) -> Expression:
    return _unwrapped(expression.arguments[0]) if expression.kind == "I" else expression


def _arguments(call: Syntax, parameters: str) -> dict[str, Syntax]:
    """The arguments by name. As in R, those without a name fill the parameters that are left."""
    names = [each.rstrip("?") for each in parameters.split()]
    given = {each.keyword: each for each in call.parts if each.keyword}
    if "bounds" in given:
        given["Boundary.knots"] = given.pop("bounds")
    free = [name for name in names if name not in given]
    given.update(zip(free, (each for each in call.parts if not each.keyword), strict=False))
    needed = {each for each in parameters.split() if not each.endswith("?")}
    fits = len(given) == len(call.parts) and needed <= {*given} <= {*names}
    require(fits, f"has other arguments than {call.function} takes; write {call.function}({', '.join(names)})")
    return given


def _leaf(word: str) -> Expression:
    if word[0] in "`'\"":
        inner = word[1:-1].replace(2 * word[0], word[0])
        return Expression("column" if word[0] == "`" else "constant", value=inner, text=word)
    if re.fullmatch(NUMBER, word):
        number = float(word.removesuffix("L"))
        require(math.isfinite(number), f"has the number {word[:40]}, which is too large; write a smaller one")
        return Expression("constant", value=number, text=word)
    require(bool(word.strip(".")), f"has {word[:40]!r} in place of a column; name the columns")
    kind = "constant" if word.lower() in _CONSTANTS else "column"
    return Expression(kind, value=_CONSTANTS.get(word.lower(), word), text=word)


def _constant(phrase: Syntax) -> Any:
    """A number, a text or None, where no column can be meant."""
    phrase = phrase.bare()
    is_negated = phrase.kind == "-" and len(phrase.parts) == 1
    word = phrase.parts[0] if is_negated else phrase
    of_r = {"NA": None, "Inf": math.inf, "T": 1.0, "F": 0.0}
    odd = f"has {phrase.text[:60]!r} in place of a constant; write a number or a 'text'"
    require(word.kind == "word" and (word.text in of_r or _leaf(word.text).kind == "constant"), odd)
    value = of_r[word.text] if word.text in of_r else _leaf(word.text).value
    if not is_negated:
        return value
    if not isinstance(value, float):
        raise ConfigError(odd)
    return -value


def _items(phrase: Syntax) -> tuple[Any, ...]:
    """The constants of c(1, 2), [1, 2], 1:3 or seq(0, 9, 3). As in R, a single one is a list too."""
    phrase = phrase.bare()
    if phrase.kind in ("[", "(") or phrase.function == "c":
        return tuple(item for each in phrase.parts for item in _items(each))
    if phrase.kind == ":":
        first, last = map(_constant, phrase.parts)
        step = None
    elif phrase.function == "seq":
        given = _arguments(phrase, "from to by?")
        first, last = _constant(given["from"]), _constant(given["to"])
        step = _constant(given["by"]) if "by" in given else None
    else:
        return (_constant(phrase),)
    odd = f"has the odd sequence {phrase.text[:60]!r}; go from one number to another in at most {_MAX_ITEMS:,} steps"
    require(all(isinstance(each, float) and math.isfinite(each) for each in (first, last, step or 1.0)), odd)
    step = math.copysign(1.0, last - first) if step is None else step
    require(bool(step) and 0 <= (last - first) / step <= _MAX_ITEMS, odd)
    nearer = min if step > 0 else max
    return tuple(nearer(first + at * step, last) for at in range(int((last - first) / step + 1e-10) + 1))


def _pairs(phrase: Syntax) -> tuple[Any, ...]:
    are_pairs = phrase.kind == "{" and all(each.kind == ":" for each in phrase.parts)
    require(are_pairs, f"has {phrase.text[:60]!r} in place of a list; write it like {{1: 'm', 2: 'f'}}")
    return tuple(_constant(each) for pair in phrase.parts for each in pair.parts)


def _labels(values: tuple[Any, ...], count: int) -> Expression:
    require(len(values) == count and None not in values, f"has {count} levels, but other labels; give one for each")
    return Expression("list", value=tuple(each if isinstance(each, str) else f"{each:.15g}" for each in values))


def _levels(given: Mapping[str, Syntax]) -> list[Expression]:
    """The levels of `factor` and their labels; none if they are the values that occur."""
    if "levels" not in given:
        require("labels" not in given, "has labels for values that each site would find itself; add levels = c(0, 1)")
        return []
    levels = _items(given["levels"])
    require(None not in levels and 0 < len(levels) == len({*levels}), "has odd levels in factor; list each value once")
    labels = _items(given["labels"]) if "labels" in given else levels
    return [Expression("list", value=levels), _labels(labels, len(levels))]


def _bands(given: Mapping[str, Syntax]) -> list[Expression]:
    """The breaks of R's `cut`, its labels, and whether bands include their right end, and the outermost both ends."""
    breaks = _items(given["breaks"])
    odd = f"has odd breaks in cut; give 2 to {_MAX_KNOTS} rising numbers, as in c(-Inf, 50, 65, Inf)"
    require(len(breaks) > 1 and _rises(breaks), odd)
    right = "right" not in given or bool(_constant(given["right"]))
    closed = "include.lowest" in given and bool(_constant(given["include.lowest"]))
    for digits in range(3, 18):  # R takes the fewest that tell the breaks apart
        ends = [f"{each:.{digits}g}".replace("inf", "Inf") for each in breaks]
        if len({*ends}) == len(ends):
            break
    names = [f"({low},{high}]" if right else f"[{low},{high})" for low, high in pairwise(ends)]
    if closed:
        outermost = 0 if right else -1
        names[outermost] = f"[{names[outermost][1:-1]}]"
    labels = _labels(_items(given["labels"]) if "labels" in given else tuple(names), len(names))
    flags = (Expression("constant", value=float(each)) for each in (right, closed))
    return [Expression("list", value=breaks), labels, *flags]


def _spline(call: Syntax, x: Expression, given: Mapping[str, Syntax], *, is_outer: bool) -> Expression:
    """`ns` or `bs`, with the arguments x, knots, bounds, the degree of `bs`, and the column."""
    name = call.function
    df, degree, column = (_constant(given[key]) if key in given else None for key in ("df", "degree", "column"))
    require(df is None or "knots" not in given, f"has both df and knots in {name}; leave one out")
    knots = _items(given["knots"]) if "knots" in given else () if df is None else None
    bounds = _items(given["Boundary.knots"]) if "Boundary.knots" in given else None
    constants = [3.0 if degree is None else degree, column] if name == "bs" else [column]
    lists = (Expression("list", value=each) for each in (knots, bounds))
    found = Expression(
        name, (x, *lists, *(Expression("constant", value=each) for each in constants)), df, text=call.text
    )
    unfixed = f"has {name} without fixed knots, which only a term of a formula can be"
    fix = f"write {name}(x, knots = c(50, 65), Boundary.knots = c(20, 90), column = 1)"
    require(not found.is_open or (is_outer and column is None), f"{unfixed}; {fix}")
    width = spline_width(found)
    is_whole = is_outer and column is None
    require(is_whole or column in range(1, width + 1), f"has {name} with {width} columns; choose one, as in column=1")
    return found


def _rises(values: tuple[Any, ...]) -> bool:
    numbers = 0 < len(values) <= _MAX_KNOTS and all(isinstance(each, float) for each in values)
    return numbers and all(low < high for low, high in pairwise(values))


def spline_width(spline: Expression) -> int:
    """The number of columns of `ns` or `bs`. Raises ConfigError for odd knots or an odd degree."""
    knots, bounds, degree = (each.value for each in spline.arguments[1:4])
    ends = (-math.inf, math.inf) if bounds is None else bounds
    fits = len(ends) == 2 and _rises((ends[0], *(knots or ()), ends[1])) and all(map(math.isfinite, bounds or ()))
    require(fits, f"has odd knots in {spline.kind}; give up to {_MAX_KNOTS - 2} rising numbers between two bounds")
    require(spline.kind == "ns" or degree in range(1, 6), "has an odd degree in bs; choose one from 1 to 5")
    fewest = 1 if spline.kind == "ns" else int(degree)
    if knots is not None:
        return fewest + len(knots)
    most = fewest + _MAX_KNOTS - 2
    require(spline.value in range(fewest, most + 1), f"has an odd df in {spline.kind}; choose from {fewest} to {most}")
    return int(spline.value)


def in_sequence(derive: Mapping[str, str]) -> dict[str, Expression]:
    """The expressions of data.derive, each after those that it reads. Raises ConfigError.

    The order in which they are written does not matter, because the hash of a course does not cover it.
    """
    small = len(derive) <= _MAX_DERIVED and sum(map(len, (*derive, *derive.values()))) <= MAX_LENGTH
    require(small, f"data.derive has more than {_MAX_DERIVED} columns or {MAX_LENGTH:,} characters; derive fewer")
    return dict(_sequence(tuple(derive.items())))


@lru_cache(maxsize=16)  # each copy of a course's settings checks them anew
def _sequence(items: tuple[tuple[str, str], ...]) -> Mapping[str, Expression]:
    derive = dict(items)
    apart = len({*map(name_key, derive)} - {""}) == len(derive)
    require(apart, "data.derive has an empty name, or two that differ only in capitals and spaces; rename one")
    found, spelt = {}, {name_key(name): name for name in derive}
    for name in sorted(derive):
        with blaming(f"data.derive: {name[:60]!r}"):
            found[name] = parse(derive[name])
    with blaming("data.derive"):
        _check_lists(found.values())
    needs = {name: [spelt[key] for key in map(name_key, each.columns) if key in spelt] for name, each in found.items()}
    try:
        return {name: found[name] for name in TopologicalSorter(needs).static_order()}
    except CycleError as error:
        raise ConfigError(f"data.derive: {listed(error.args[1][:1])} needs itself; give it a new name") from None
