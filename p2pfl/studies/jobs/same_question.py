"""Tells whether two courses of jobs ask the same, however they are spelt.

In doubt, two courses differ: that costs a second job, while a false match would give a wrong answer.
"""

import hashlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec

from p2pfl.course.config import default_tables, from_mapping
from p2pfl.course.identity import completed
from p2pfl.course.shape import CourseShape
from p2pfl.data.expression_syntax import Expression, parse
from p2pfl.data.expressions.formula import Formula, read_formula
from p2pfl.errors import ConfigError
from p2pfl.formats.courses import signed_course

__all__ = ["question_key"]

_Names = Mapping[str, str]
"""The meaning of each column that a formula computes, by its name. Such a name is spelt as in the formula."""
_COLUMN_SETTINGS = {"course": ("by", "entry", "offset", "strata"), "data": ("label", "time", "use", "person")}
_BY_COLUMN = ("categories", "ranges")
_UNORDERED = ("drop", "missing_values")


@lru_cache(maxsize=4096)
def question_key(course: str) -> str:
    """A hash that is equal for two spellings of one course, which is given as the JSON of a job."""
    tables = signed_course(msgspec.json.decode(course, type=dict[str, Any]))
    try:
        meaning = _course_meaning(_with_all_settings(tables))
    except ConfigError:  # a stored job may have a spelling that is no longer accepted
        return course
    return hashlib.sha256(msgspec.json.encode(meaning, order="sorted")).hexdigest()


def _with_all_settings(tables: dict[str, Any]) -> dict[str, Any]:
    """A stored job lacks the settings that p2pfl has got since. A user's algorithm is not imported for them."""
    shape = CourseShape(tables)
    if not shape.is_built_in:
        return tables
    return completed(tables, default_tables(from_mapping({"course": {"name": shape.algorithm}}, check=False)))


def _course_meaning(tables: dict[str, Any]) -> dict[str, Any]:
    course = dict(tables["course"])
    data = dict(tables["data"])
    shape = CourseShape(tables)
    formula = read_formula(course.get("formula", "") if shape.is_built_in else "")
    names = _computed_names(formula)
    if formula.response:
        course["formula"] = _formula_meaning(formula, names)
    if where := data.get("where"):
        data["where"] = _meaning(parse(where), names)
    derived = {name: _meaning(parse(text), names) for name, text in data.get("derive", {}).items()}
    data["derive"] = _renamed_keys(derived, names)
    for setting in _BY_COLUMN:
        data[setting] = _renamed_keys(data.get(setting, {}), names)
    for setting in _UNORDERED:
        data[setting] = sorted(data.get(setting, ()))
    meaning = tables | {"course": course, "data": data}
    for table, settings in _COLUMN_SETTINGS.items():
        for setting in meaning[table].keys() & settings:
            meaning[table][setting] = _renamed(meaning[table][setting], names)
    if shape.result == "summary" and not shape.noise.plain:  # only the order of the lines, which is worth no epsilon
        data["use"] = sorted(data.get("use", ()))
    return meaning


def _computed_names(formula: Formula) -> _Names:
    calls = {name: parse(text) for name, text in formula.derive.items()}
    calls |= {name: spline.call for name, spline in formula.splines.items()}
    names = {name: _meaning(call, {}) for name, call in calls.items()}
    groups = formula.features + formula.roles["strata"]
    if len(groups) > 1:  # curves cross them into one column
        names[", ".join(groups)] = repr(_renamed(groups, names))
    return names


def _formula_meaning(formula: Formula, names: _Names) -> list[Any]:
    """The order of the terms counts, because it is that of the coefficients."""
    columns = [formula.response, formula.terms, formula.removed, *formula.roles.values()]
    references = _renamed_keys(formula.references, names)
    return [_renamed(columns, names), references, formula.has_intercept, formula.takes_all]


def _meaning(expression: Expression, names: _Names) -> str:
    kind, value = expression.kind, expression.value
    if kind == "column":
        value = names.get(value, value)
    elif kind == "constant" and not isinstance(value, str):
        value = (value, expression.text.lower())  # TRUE and 1 give other labels
    if kind in ("And", "Or"):
        return f"{kind}({', '.join(sorted(_meaning(each, names) for each in _operands(expression)))})"
    return f"{kind}[{value!r}]({', '.join(_meaning(each, names) for each in expression.arguments)})"


def _operands(joined: Expression) -> list[Expression]:
    """The conditions that one operator joins, whatever brackets group them."""
    groups = (_operands(each) if each.kind == joined.kind else [each] for each in joined.arguments)
    return [operand for group in groups for operand in group]


def _renamed(value: Any, names: _Names) -> Any:
    if isinstance(value, list | tuple):
        return [_renamed(each, names) for each in value]
    return names.get(value, value) if isinstance(value, str) else value


def _renamed_keys(table: Mapping[str, Any], names: _Names) -> list[tuple[str, Any]]:
    return sorted(((names.get(name, name), value) for name, value in table.items()), key=lambda item: item[0])
