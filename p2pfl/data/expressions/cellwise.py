"""Computes expressions for a course with noise, in which no row may change the value of another or cause an error."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from p2pfl.data.column_uses import DATE, ColumnUse, column_uses
from p2pfl.data.expression_syntax import Expression
from p2pfl.data.expressions.operands import as_numbers
from p2pfl.data.expressions.values import Evaluator, PartWatch
from p2pfl.data.names import is_number, places_of
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require
from p2pfl.text import name_key

__all__ = ["CellwiseEvaluator", "evaluator_of"]

_WITH_LISTS = ("In", "NotIn", "recode", "factor")
_TRUTHS = {"true": "1", "yes": "1", "false": "0", "no": "0"}


class CellwiseEvaluator(Evaluator):
    """Gives each column the kind and the texts of its use, so that all checks depend on the course alone.

    Dates are plain numbers here, because only the cells could tell that `end - start` is about dates.
    """

    def __init__(
        self,
        columns: Mapping[str, SiteColumn],
        rows: int,
        uses: Mapping[str, ColumnUse],
        watch: PartWatch | None = None,
    ) -> None:
        self._uses = uses
        used = {name: _as_used(each, uses[key]) for name, each in columns.items() if (key := name_key(name)) in uses}
        super().__init__(used, rows, watch)
        self._empty = {name: replace(each, cells=each.cells[:0]) for name, each in columns.items()}

    def derive(self, derive: Mapping[str, str]) -> dict[str, SiteColumn]:
        """Also marks the columns that come out as dates, for a model that is given dates later."""
        found = super().derive(derive)
        with suppress(ConfigError):  # the cells do not suit the expressions, so there are no dates to speak of
            for name, column in Evaluator(self._empty, 0).derive(derive).items():
                found[name] = replace(found[name], date=column.date and self._has_range_only(name))
        return found

    def _has_range_only(self, name: str) -> bool:
        """Whether a column has numbers that are never named as categories, whose names dates would change."""
        return self.columns[name].values is None and not self._uses[name_key(name)].listed

    def _constant(self, value: float | str | None) -> SiteColumn:
        if isinstance(value, str) and DATE.fullmatch(value):
            value = _number(value)
        return super()._constant(value)

    def _apply(self, expression: Expression, given: Sequence[SiteColumn]) -> SiteColumn:
        if expression.kind in ("year", "as.Date"):
            given = [replace(given[0], date=True)]
        elif expression.kind in _WITH_LISTS:
            expression, given = _with_listed_codes(expression, given)
        elif expression.kind != "interaction":
            given = self._with_codes(expression, given)
        found = super()._apply(expression, given)
        if expression.kind == "interaction":  # it is no number, even if no row has a value
            found = replace(found, values=(*(found.values or ()), ""))
        return replace(found, date=False)

    def _with_codes(self, expression: Expression, given: Sequence[SiteColumn]) -> list[SiteColumn]:
        """The operands as numbers, if one is labelled. As categories, it would have only the values that occur."""
        first = int(expression.kind == "ifelse")  # its test meets no other operand
        labels = next((each.labels for each in given[first:] if each.labels), None)
        found = list(given)
        arguments = [each for each in expression.arguments if each.kind != "list"]
        for at in range(first, len(given)) if labels and expression.kind != "relevel" else ():
            if arguments[at].kind == "constant" and isinstance(text := arguments[at].value, str):
                found[at] = self._constant(_code(text, labels or {}))
            found[at] = as_numbers(found[at])
        return found


def _with_listed_codes(expression: Expression, given: Sequence[SiteColumn]) -> tuple[Expression, list[SiteColumn]]:
    """The expression with codes in place of the labels in its list, and its operands with codes too."""
    if len(expression.arguments) < 2:
        return expression, list(given)
    x, among, *rest = expression.arguments
    is_result = [expression.kind == "recode" and at % 2 == 1 for at in range(len(among.value))]
    pairs = zip(among.value, is_result, strict=True)
    values = tuple(_code(value, given[result].labels) if isinstance(value, str) else value for value, result in pairs)
    return replace(expression, arguments=(x, replace(among, value=values), *rest)), [each.as_codes() for each in given]


def _code(text: str, labels: Mapping[float, str]) -> float | str:
    """The code of a label, or else the text itself. Raises ConfigError if the labels leave it open."""
    places = places_of(labels.values(), [text])
    codes = [code for code, place in zip(labels, places, strict=True) if place == 0]
    is_clear = len(codes) == 1 or not labels or (not codes and is_number(text))
    require(is_clear, f"has {text[:40]!r}, which is not the label of one code; write the code")
    return float(codes[0]) if codes else float(text) if labels else text


def evaluator_of(
    spec: DataSpec,
    columns: Mapping[str, SiteColumn],
    rows: int,
    watch: PartWatch | None = None,
) -> Evaluator:
    """The evaluator for the expressions of these settings."""
    if spec.cell_uses is None:
        return Evaluator(columns, rows, watch)
    return CellwiseEvaluator(columns, rows, column_uses(spec.derive, spec.where, spec.cell_uses), watch)


def _as_used(column: SiteColumn, use: ColumnUse) -> SiteColumn:
    values = column.values or ()
    if use.has_numbers and column.values is None:
        return SiteColumn(column.cells, labels=column.labels)
    places = np.nan_to_num(column.cells, nan=len(values)).astype(np.int64)
    if use.has_numbers:  # the course lists categories for it, too
        return SiteColumn(np.array([*map(_number, values), np.nan])[places])
    names = {name: at for at, name in enumerate(dict.fromkeys((*use.texts, *values)))}
    return SiteColumn(np.array([*(names[value] for value in values), np.nan])[places], tuple(names))


def _number(text: str) -> float:
    """NaN if the text is no number, no truth value and no date."""
    if DATE.fullmatch(text):
        try:
            return float(np.datetime64(text).astype(int))
        except ValueError:
            return np.nan
    text = _TRUTHS.get(text.lower(), text)
    return float(text) if is_number(text) and np.isfinite(float(text)) else np.nan
