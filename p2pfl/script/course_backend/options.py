"""Reads the settings of a course from the command line of a script."""

from collections.abc import Sequence
from dataclasses import field, make_dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any

from p2pfl.script.places.variables import COURSE_TABLES
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Flat, Given
from p2pfl.terminal.parser import given_options, last_value

__all__ = ["with_course_settings"]

_FIELD = "of_course"


def with_course_settings(
    kind: type, arguments: Sequence[str], program: str, page: HelpPage | None = None
) -> tuple[Given, dict[str, Any]]:
    """The values of the options in `kind`, and the settings of a course by their dotted names; see `given_options`."""
    own = [*takewhile(lambda word: word != "--", arguments)]
    if any(word.startswith(f"--{table}.") for word in own for table in COURSE_TABLES):
        tables = (_FIELD, Flat, field(default=_tables(own), kw_only=True))
        kind = make_dataclass(kind.__name__, [tables], bases=(kind,), frozen=True, namespace={"__doc__": kind.__doc__})
    given = given_options(kind, arguments, program, page=page)
    settings = {".".join(path[1:]): given.pop(path) for path in [*given] if path[0] == _FIELD}
    return given, settings


def _tables(arguments: Sequence[str]) -> object:
    """The defaults of those tables. The algorithm decides which settings [course] has."""
    from p2pfl.course.building.script_tables import chosen_tables  # noqa: PLC0415
    from p2pfl.course.config import from_mapping  # noqa: PLC0415 - a script among peers needs none of these
    from p2pfl.course.shape import CourseShape  # noqa: PLC0415

    typed = {name: last_value(f"--{name}", arguments) for name in ("course.name", "topology.family", "topology.file")}
    file = last_value("--course", arguments)
    tables = chosen_tables(Path(file) if file else None, {name: value for name, value in typed.items() if value})
    usual = from_mapping({"course": {"name": CourseShape(tables).algorithm}}, check=False)
    kind = make_dataclass("CourseTables", [(name, Any) for name in COURSE_TABLES], eq=False)
    return kind(*(getattr(usual, name) for name in COURSE_TABLES))
