"""Checks the options of a course file against the compatibility table, and words each conflict."""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.rounds.algorithm import Algorithm, SeatContext, Traits
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.compatibility_table import CHECKPOINTS, OWN_DATA, TABLE, VARIED
from p2pfl.rounds.own_settings import ignored_settings
from p2pfl.rounds.requirement import SET, UNSET, USUAL, Requirement, Values

__all__ = [
    "CHECKPOINTS", "OWN_DATA", "TABLE", "VARIED", "Conflict", "CourseRefused", "check_options", "check_seat",
    "checks_itself", "conflicts", "idle_settings",
]  # fmt: skip

_TABLES = ("attack", "compress", "compress.down", "course.robust", "model", "nodes", "privacy", "train")


class _Absent:
    """The value of a field that a course file of this algorithm does not have, or that is not known yet."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """A requirement that is not met. `fields`: all that it is about."""

    problem: str
    fields: frozenset[str]
    change: str = ""
    """A remedy, in words."""
    dispensable: str = ""
    """The field or table whose absence is a remedy."""

    @property
    def sentence(self) -> str:
        """The fields, the cause and the fix, on one line."""
        return self.worded({})

    def worded(self, instead: Mapping[str, str]) -> str:
        """The sentence. `instead`: by field, advice that replaces the advice to leave it out."""
        omission = self.dispensable and instead.get(self.dispensable, f"leave out {_shown(self.dispensable)}")
        return f"{self.problem}; {', or '.join(filter(None, (self.change, omission)))}"

    def is_about(self, field: str) -> bool:
        """Whether it is about this field, or a field of this table."""
        return any(
            each == field or each.startswith(f"{field}.") or field.startswith(f"{each}.") for each in self.fields
        )


class CourseRefused(ConfigError):
    """A course has `conflicts` between its options, or `mistakes`, which are sentences by field or table."""

    def __init__(self, conflicts: Iterable[Conflict], mistakes: Mapping[str, str] | None = None) -> None:
        self.conflicts = tuple(conflicts)
        self.mistakes = dict(mistakes or {})
        fields = [field for conflict in self.conflicts for field in conflict.fields]
        super().__init__(self.worded({}), settings=(*self.mistakes, *fields))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.conflicts, self.mistakes), {**vars(self), "args": self.args}

    def worded(self, instead: Mapping[str, str]) -> str:
        """The message, with a line for each mistake and conflict. See `Conflict.worded`."""
        sentences = dict.fromkeys(conflict.worded(instead) for conflict in self.conflicts)
        return "\n".join((*self.mistakes.values(), *sentences))


@dataclass(frozen=True, slots=True)
class _Options:
    """The tables of a course file by name, with the declaration of its algorithm."""

    name: str
    tables: Mapping[str, Any]
    algorithm: Algorithm | None
    traits: Traits | None
    _values: dict[str, Any]  # by field, since many requirements ask for the same one

    def value(self, field: str) -> Any:
        """The value of a field; of a table, whether it is given."""
        if field not in self._values:
            self._values[field] = self._value(field)
        return self._values[field]

    def _value(self, field: str) -> Any:
        found = self._found(field)
        if not _is_table(found):
            return found
        return not found.plain if hasattr(found, "plain") else found != type(found)()

    def _found(self, field: str) -> Any:
        table, *names = field.split(".")
        if table == "algorithm":
            declared = getattr(self.algorithm, names[0], False if names[0] == "of_tables" else _Absent)
            return getattr(self.traits, names[0], declared)
        found = self.tables.get(table, _Absent)
        for name in names:
            found = found.get(name, _Absent) if isinstance(found, dict) else getattr(found, name, _Absent)
        return found

    def unmet(self, requirement: Requirement) -> Iterator[Conflict]:
        """A conflict for each field that is not as it must be."""
        if not self.applies(requirement):
            return
        for field, values in requirement.needs.items():
            value = self.value(field)
            if value is not _Absent and not values.allow(value):
                yield self._conflict(requirement, field, values)

    def ignored(self) -> Iterator[Conflict]:
        """A conflict for each setting that the roles of a user's algorithm do not carry out."""
        if self.algorithm is None or ":" not in self.name:
            return
        for name in ignored_settings(self.algorithm, self.tables["course"], has_noise=self.value("privacy") is True):
            problem = f"course.{name} is set, but no role of {self.algorithm.name} carries it out"
            undo = "set it to 'plain'" if name == "privacy" else "leave it out"
            change = f"{undo}, or write carries_out = ({name!r},) in the role that implements it"
            yield Conflict(problem, frozenset({f"course.{name}"}), change)

    def applies(self, requirement: Requirement) -> bool:
        """Whether the course must meet a requirement."""
        return self._have(requirement.when) and not (requirement.unless and self._have(requirement.unless))

    def changed(self, field: str, usual: _Options) -> list[str]:
        """This field, or those of this table, as far as they differ from the usual ones."""
        if _is_table(found := self._found(field)):
            return [
                each for inner in dataclasses.fields(found) for each in self.changed(f"{field}.{inner.name}", usual)
            ]
        return [] if found == usual._found(field) else [field]

    def _have(self, wanted: Mapping[str, Values]) -> bool:
        for field, values in wanted.items():
            value = self.value(field)
            if value is _Absent or not values.allow(value):
                return False
        return True

    def _conflict(self, requirement: Requirement, field: str, values: Values) -> Conflict:
        fields = frozenset((*requirement.when, field))
        options = [each for each in requirement.when if not each.startswith("algorithm.")]
        given = " and ".join(map(self._said, options)) or f"course.name is {self.name!r}"
        if field.startswith("algorithm."):
            problem = f"{given}, which {self.name} does not support: {requirement.why}"
            return Conflict(problem, fields, dispensable=options[0])
        problem = f"{self._said(field)}, and {given}: {requirement.why}"
        if values is UNSET and options:
            return Conflict(problem, fields, "leave one of them out")
        if values is UNSET:
            return Conflict(problem, fields, dispensable=field)
        change = f"set {field}" if values is SET else f"set {field} to {values.text}"
        return Conflict(problem, fields, change, options[0] if options else "")

    def _said(self, field: str) -> str:
        found = self._found(field)
        if field in (*_TABLES, CHECKPOINTS, OWN_DATA, VARIED):
            return f"{_shown(field)} is given"
        if not found and found is not False and not isinstance(found, int | float):
            return f"{field} is empty"
        return f"{field} is {str(found).lower() if isinstance(found, bool) else repr(found)}"


def _is_table(found: object) -> bool:
    return is_dataclass(found) and not isinstance(found, type)


def _shown(field: str) -> str:
    """A field as it is written in a course file, or a table in brackets."""
    return f"[{field}]" if field in _TABLES else field


def conflicts(algorithm: Algorithm | None, tables: Mapping[str, Any], traits: Traits | None = None) -> list[Conflict]:
    """All requirements that these tables of a course file do not meet.

    A table that is missing is not looked at. `traits`: those of the algorithm, if more is known than it declares.
    """
    traits = traits or (None if algorithm is None else algorithm.traits)
    own = () if traits is None else traits.requires
    name = CommonSettings(tables.get("course")).name or ("" if algorithm is None else algorithm.name)
    options = _Options(name, tables, algorithm, traits, {})
    found = [conflict for requirement in (*own, *TABLE) for conflict in options.unmet(requirement)]
    return [*options.ignored(), *found]


def idle_settings(
    rows: Iterable[Requirement], algorithm: Algorithm, tables: Mapping[str, Any], defaults: Mapping[str, Any]
) -> Iterator[Conflict]:
    """A conflict for each of these rows of idle_table.py whose settings are given."""
    options, usual = (_Options(algorithm.name, each, algorithm, algorithm.traits, {}) for each in (tables, defaults))
    named: set[str] = set()
    for row in filter(options.applies, rows):
        if USUAL not in row.needs.values():  # an ordinary requirement, which only new runs must meet
            yield from options.unmet(row)
        elif idle := [each for field in row.needs for each in options.changed(field, usual) if each not in named]:
            named.update(idle)
            verb, pronoun = ("has", "it") if len(idle) == 1 else ("have", "them")
            problem = f"{', '.join(idle)} {verb} no effect, because {row.why}"
            yield Conflict(problem, frozenset(idle), f"change that, or leave {pronoun} out")


def check_options(algorithm: Algorithm, tables: Mapping[str, Any]) -> None:
    """Raise ConfigError with a line for each conflict between these tables of a course file."""
    _refuse(conflicts(algorithm, tables))


def checks_itself(context: SeatContext) -> bool:
    """Whether a seat checks its options. Unless something is hidden, seat 0 checks for all, who may be a million."""
    return not (context.seat and context.privacy.plain and not CommonSettings(context.settings).has_secure_sums)


def check_seat(context: SeatContext, algorithm: Algorithm | None, traits: Traits | None) -> None:
    """`check_options` for a seat that is about to be filled, where `traits` are those of its strategy."""
    if not checks_itself(context):
        return
    tables = {
        "course": context.settings,
        "compress": context.compress,
        "privacy": context.privacy,
        CHECKPOINTS: context.stop is not None,
    }
    if not context.learner.is_script:
        tables["train"] = context.learner.train
    _refuse(conflicts(algorithm, tables, traits))


def _refuse(found: list[Conflict]) -> None:
    if found:
        raise CourseRefused(found)
