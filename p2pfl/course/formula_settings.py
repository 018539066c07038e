"""Fills in the settings that course.formula stands for. Doing so again changes nothing."""

from dataclasses import fields, replace
from functools import reduce
from typing import Any

from p2pfl.data.expression_syntax import parse, quoted
from p2pfl.data.expressions.formula import Formula, read_formula
from p2pfl.data.names import listed, matches
from p2pfl.data.specs import DataSpec
from p2pfl.errors import require
from p2pfl.rounds.common_settings import CommonSettings

__all__ = ["with_formula", "written_where"]


def with_formula(course: Any, data: DataSpec) -> tuple[Any, DataSpec]:
    """The tables [course] and [data] with all that the formula says. Raises ConfigError if they contradict it."""
    formula, given = read_formula(course.formula), CommonSettings(course)
    (*times, label), roles, features = formula.response, formula.roles, formula.features
    known, other = {each.name for each in fields(course)}, f"course.formula does not suit {course.name}"
    require(bool(times) == ("family" not in known), f"{other}; begin it with {'y' if times else 'Surv(time, event)'} ~")
    derive = data.derive | formula.derive
    if "by" in known:
        is_plain = not (formula.interactions or formula.splines or formula.takes_all)
        require(is_plain, f"{other}; after the ~, write 1, or columns with + between them")
        groups = features + roles["strata"]
        if len(groups) > 1:
            crossed = reduce(lambda one, next_one: f"interaction({one}, {next_one})", map(quoted, groups))
            features = groups = [", ".join(groups)]
            derive[groups[0]] = crossed
    elif formula.is_empty:
        fix = "add a column after the ~" + ", or use kaplan-meier" * bool(times)
        require(formula.has_intercept and not times, f"course.formula has no term to estimate; {fix}")
    lacks = "course.formula has no intercept, but course.site_intercepts is set; leave out + 0 or - 1"
    require(formula.has_intercept or not given.site_intercepts, lacks)
    for role in ("offset", "cluster"):
        require(len(roles[role]) < 2, f"course.formula has {role}() twice; keep one")
    said: dict[str, Any] = {"entry": "".join(times[:-1]), "offset": "".join(roles["offset"])}
    said |= {"by": "".join(groups)} if "by" in known else {"strata": tuple(roles["strata"])}
    for name, value in said.items():
        agrees = getattr(given, name) in (value, "", ())
        require(agrees, f"course.{name} differs from course.formula; say it only in the formula")
    said = {name: value for name, value in said.items() if value} | ({"errors": "robust"} if roles["cluster"] else {})
    require(known >= {*said}, f"{other}, which has no setting {listed(sorted({*said} - known))}; leave that part out")
    person = data.person or "".join(roles["cluster"])
    same = len(matches(roles["cluster"], [person])) == len(roles["cluster"])
    require(same, f"course.formula has another cluster than data.person; write cluster({person})")
    taken = [*matches(features, {given.weight, person, *data.drop, *[data.group] * ("by" not in known)})]
    require(not taken, f"course.formula has {listed(taken)}, which is dropped or has another role; change one of them")
    use = tuple(features or [label])
    if formula.takes_all:  # as in R, the dot leaves out all that the outcome reads
        read = (name for each in formula.response if each in formula.derive for name in parse(derive[each]).columns)
        data = replace(data, drop=tuple(dict.fromkeys((*data.drop, *read))))
        use = data.use
    data = replace(data, label=label, time="".join(times[-1:]), person=person, derive=derive, use=use)
    if complete := _completeness(formula, data):
        where = written_where(course.formula, data)
        data = replace(data, where=f"({where}) & {complete}" if where else complete)
    return replace(course, **said), data


def _completeness(formula: Formula, data: DataSpec) -> str:
    """The condition that a row has the columns whose terms were taken out, as in a + b - b. R demands that."""
    return " & ".join(f"!is.na({quoted(name)})" for name in formula.removed if not matches([name], [data.person]))


def written_where(formula: str, data: DataSpec) -> str:
    """The setting data.where without the condition that the formula adds, so that the course keeps its hash."""
    complete = _completeness(read_formula(formula), data)
    if complete and data.where.startswith("(") and data.where.endswith(f") & {complete}"):
        return data.where[1:].removesuffix(f") & {complete}")
    return "" if data.where == complete else data.where
