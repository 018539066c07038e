"""Computes expressions. Each result depends on its own row alone, and a result that is not finite is missing.

Within an expression, infinities remain as in R, so that `log(0) < 1` is true.
Errors depend only on whole columns of the file, never on the rows that a condition picks, and they quote no cell.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.expression_syntax import Expression, blaming, in_sequence, parse
from p2pfl.data.expressions.operands import alike, as_numbers, as_truths, check_quantities, with_labels_of
from p2pfl.data.expressions.r_functions import band_places, crossed, labelled, rounded
from p2pfl.data.expressions.splines import b_spline, natural_spline
from p2pfl.data.names import matches, told_apart
from p2pfl.data.site_column import Numbers, SiteColumn
from p2pfl.errors import require

__all__ = ["Evaluator", "PartWatch"]

PartWatch = Callable[[Expression, SiteColumn, Sequence[SiteColumn]], None]
"""Gets each computed part of an expression, its values, and those of its arguments."""

_OF_NUMBERS: Mapping[str, Callable[..., Any]] = {
    "Add": np.add, "Sub": np.subtract, "Mult": np.multiply, "Div": np.divide, "Pow": np.power, "USub": np.negative,
    "Eq": np.equal, "NotEq": np.not_equal, "Lt": np.less, "LtE": np.less_equal, "Gt": np.greater,
    "GtE": np.greater_equal, "Not": np.logical_not, "abs": np.abs, "ceiling": np.ceil, "exp": np.exp,
    "log2": np.log2, "log10": np.log10, "log1p": np.log1p, "sqrt": np.sqrt, "pmax": np.maximum, "pmin": np.minimum,
    "Mod": np.mod, "FloorDiv": np.floor_divide, "floor": np.floor, "trunc": np.trunc, "round": rounded,
    "as.numeric": np.positive, "as.Date": np.floor,
    "log": lambda x, base=None: np.log(x) if base is None else np.log(x) / np.log(base),
    "year": lambda days: (days // 1).astype("datetime64[D]").astype("datetime64[Y]").astype(float) + 1970,
}  # fmt: skip
_OF_FINITE = ("is_missing", "coalesce", "recode", "cut", "ns", "bs", "year")  # to these, an infinity is missing
_NAMES_OF_R = {
    "T": "write TRUE", "F": "write FALSE", "NA": "write is.na(x) to find missing cells", "pi": "write 3.14159265359",
}  # fmt: skip
_GREATEST = 3.4e38  # of float32, as for the numbers of a file
_LAST_DAY = 2_932_896  # of the year 9999


class Evaluator:
    """Computes expressions for the rows of one table."""

    def __init__(self, columns: Mapping[str, SiteColumn], rows: int, watch: PartWatch | None = None) -> None:
        self.columns, self._rows, self._watch = dict(columns), rows, watch

    def derive(self, derive: Mapping[str, str]) -> dict[str, SiteColumn]:
        """The columns of data.derive, which later expressions can read. Raises ConfigError."""
        found = {}
        for name, expression in in_sequence(derive).items():
            with blaming(f"data.derive: {name!r}"):
                found[name] = self.columns[name] = self.value(expression)
        return found

    def chosen(self, where: str) -> NDArray[np.bool_]:
        """The rows for which data.where is true, and not false or missing. Raises ConfigError."""
        with blaming("data.where"):
            return np.abs(as_truths(self.value(parse(where or "true", subset=True)))) > 0

    def value(self, expression: Expression) -> SiteColumn:
        """The values of an expression. Raises ConfigError with a sentence for `blaming`."""
        found = self._unbounded(expression)
        return found if expression.kind == "column" else _finite(found)

    def _is_truth(self, name: str) -> bool:
        return self.columns[matches([name], self.columns)[name]].is_truth

    def _unbounded(self, expression: Expression) -> SiteColumn:
        if expression.kind == "constant":
            return replace(self._constant(expression.value), is_truth=expression.is_condition(self._is_truth))
        if expression.kind == "column":
            own = matches([name := expression.value], self.columns)
            fix = _NAMES_OF_R.get(name, "correct it, or quote a 'text'")
            require(name in own, f"reads {name!r}, but the table has no such column; {fix}")
            found = self.columns[own[name]]
        else:
            compute = self.value if expression.kind in _OF_FINITE else self._unbounded
            given = [compute(each) for each in expression.arguments if each.kind != "list"]
            with np.errstate(all="ignore"), blaming(f"has {expression.text[:60]!r}, which"):
                found = replace(self._apply(expression, given), is_truth=expression.is_condition(self._is_truth))
            if self._watch is not None:
                self._watch(expression, _finite(found), given)
        return found

    def _constant(self, value: float | str | None) -> SiteColumn:
        if isinstance(value, float):
            return SiteColumn(np.broadcast_to(value, self._rows))
        cell, values = (np.nan, ()) if value is None else (0.0, (value,))
        return SiteColumn(np.broadcast_to(cell, self._rows), values)

    def _apply(self, expression: Expression, given: Sequence[SiteColumn]) -> SiteColumn:
        kind, x, fixed = expression.kind, given[0], [each.value for each in expression.arguments[1:]]
        match kind:
            case "I":
                found = x
            case "is_missing" | "is.na":
                found = SiteColumn(np.isnan(x.cells).astype(float))
            case "coalesce":
                found = _either(SiteColumn(np.isnan(x.cells).astype(float)), given[1], x, _apart(expression))
            case "ifelse":
                found = _either(x, given[1], given[2], _apart(expression))
            case "recode":
                found = self._recoded(x, fixed[0], given[1], _apart(expression))
            case "In" | "NotIn":
                found = self._among(x, *fixed)
                found = found if kind == "In" else _computed("Not", [found])
            case "factor" | "relevel" | "interaction" | "bands":
                found = self._factor(kind, given, fixed)
            case "And" | "Or":
                found = _joined(kind, given)
            case "cut" | "ns" | "bs":
                found = _piecewise(kind, as_numbers(x).cells, fixed)
            case _:
                found = _computed(kind, given)
        return _finite(found) if found.date else found

    def _recoded(self, x: SiteColumn, pairs: Sequence[Any], default: SiteColumn, apart: Collection[str]) -> SiteColumn:
        found = default
        for old, new in zip(pairs[::2], pairs[1::2], strict=True):
            found = _either(_computed("Eq", [x, self._constant(old)]), self._constant(new), found, apart)
        return found

    def _among(self, x: SiteColumn, values: Sequence[Any], of_missing: float | None) -> SiteColumn:
        equal = (_computed("Eq", [x, self._constant(each)]) for each in values)
        found = reduce(lambda *both: _joined("Or", both), equal, self._constant(0.0))
        return found if of_missing is None else SiteColumn(np.where(np.isnan(x.cells), of_missing, found.cells))

    def _factor(self, kind: str, given: Sequence[SiteColumn], fixed: Sequence[Any]) -> SiteColumn:
        """Categories. The order of their levels is settled among the sites; see levels.py."""
        x = given[0]
        if kind == "interaction":
            return crossed(*map(_finite, given))
        if kind == "bands":
            breaks, labels, right, closed = fixed
            return labelled(band_places(as_numbers(x).cells, breaks, right=right, closed=closed), labels)
        if kind == "relevel" or not fixed:
            return _finite(x).as_categories()
        levels, labels = fixed
        places = np.full(self._rows, np.nan)
        for place, level in enumerate(levels):
            places[_computed("Eq", [x, self._constant(level)]).cells == 1] = place
        return labelled(places, labels)


def _finite(column: SiteColumn) -> SiteColumn:
    within = np.abs(column.cells) <= (_LAST_DAY if column.date else _GREATEST)
    return replace(column, cells=np.where(within, column.cells, np.nan))


def _computed(kind: str, given: Sequence[SiteColumn]) -> SiteColumn:
    if kind in ("Eq", "NotEq"):
        given = alike(given)
    elif kind == "Not":
        given = [SiteColumn(as_truths(given[0]))]
    else:
        if kind in ("Lt", "LtE", "Gt", "GtE"):
            check_quantities(given)
        given = [*map(as_numbers, given)]
    cells, dates = [each.cells for each in given], [each.date for each in given]
    if kind in ("year", "as.Date", "Eq", "NotEq", "Lt", "LtE", "Gt", "GtE"):
        fits = all(dates) or (kind not in ("year", "as.Date") and not any(dates))
        require(fits, "has numbers where it needs dates; write a date in quotes, like '2024-01-31'")
    keeps_dates = kind in ("Add", "pmin", "pmax", "floor", "as.Date")
    date = any(dates) if keeps_dates else kind == "Sub" and dates == [True, False]
    return SiteColumn(np.where(np.isnan(np.array(cells)).any(0), np.nan, _OF_NUMBERS[kind](*cells)), date=date)


def _joined(kind: str, given: Sequence[SiteColumn]) -> SiteColumn:
    """`and` or `or`. As in R, a missing value matters only if the others leave the result open."""
    truths = (np.nan_to_num(np.sign(np.abs(as_truths(each))), nan=0.5) for each in given)
    found = reduce(np.minimum if kind == "And" else np.maximum, truths)
    return SiteColumn(np.where(found == 0.5, np.nan, found))


def _apart(expression: Expression) -> set[str]:
    """The keys of the texts that a choice tells apart in its results, as `ifelse(x, 'AA', 'Aa')` does."""
    results: list[object] = []
    for part in expression.parts():
        if part.kind == "recode":
            results += part.arguments[1].value[1::2]
        if part.kind in ("ifelse", "coalesce", "recode"):
            results += (each.value for each in part.arguments if each.kind == "constant")
    return told_apart(each for each in results if isinstance(each, str))


def _either(test: SiteColumn, yes: SiteColumn, no: SiteColumn, apart: Collection[str]) -> SiteColumn:
    truths = as_truths(test)
    one, other = alike([yes, no], apart)
    cells = np.where(np.isnan(truths), np.nan, np.where(truths != 0, one.cells, other.cells))
    return with_labels_of(SiteColumn(cells, one.values, date=one.date or other.date), [yes, no])


def _piecewise(kind: str, x: Numbers, fixed: Sequence[Any]) -> SiteColumn:
    if kind == "cut":
        names = [f"[{low:.15g},{high:.15g})" for low, high in pairwise((*fixed[0], np.inf))]
        return SiteColumn(np.searchsorted(fixed[0], x, side="right") + 0 * x, (f"(-inf,{fixed[0][0]:.15g})", *names))
    basis = natural_spline(x, *fixed[:2]) if kind == "ns" else b_spline(x, fixed[0], fixed[1], int(fixed[2]))
    return SiteColumn(basis[:, int(fixed[-1]) - 1])
