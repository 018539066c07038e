"""Checks that a course makes this host import, open or download only what its user has allowed."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.consensus.settings import disagreement
from p2pfl.course.config import Config, config_of, default_tables, is_course_of, seat_tables, to_mapping
from p2pfl.course.identity import agreed_settings, completed
from p2pfl.course.references import GUARDED, HARMLESS, Reach, references, refuse, refuse_references_of
from p2pfl.data.specs import DataSpec, is_named
from p2pfl.errors import ConfigError, require

__all__ = [
    "GUARDED", "HARMLESS", "NEEDS_DATA", "NO_FILE", "Reach", "bare_part", "bare_reaches", "code_notes",
    "host_part", "reaches", "refuse_code_from_elsewhere", "refuse_foreign_code", "refuse_other_course", "with_sources",
]  # fmt: skip

NO_FILE = "./no-data"
"""The source of a node without data. The hash of the course treats it like any local file."""
NEEDS_DATA = "data.source of the course belongs to another host; name this host's own data with --data PATH"
_UNUSED = ("data.", "metrics.own", "model.", "partition.", "train.function")  # by a host with only stand-ins


def host_part(
    course: Config[Any], own: Config[Any] | None, source: str, allowed: Collection[str], start: str = ""
) -> Config[Any]:
    """Check a course that came from a peer, and return it with this host's own data source and weights.

    `own`: the course file of this host, if it has one; `source`: its data; `allowed`: the names given with --code;
    `start`: the file with its first weights, if it has one.
    Every course from a peer must pass this check before anything uses it, even if it was stored here earlier. Raises
    ConfigError.
    """
    if own is not None:
        refuse_other_course(own, to_mapping(course))
        return own
    refuse_foreign_code(course, allowed)
    if seat_tables(course).with_data:  # the seat is not known yet, and decides which table counts
        course = with_sources(course, lambda spec: source or NO_FILE)
        source = course.data.source
    require(bool(source) or is_named(course.data.source), NEEDS_DATA)
    data = replace(course.data, source=source or course.data.source, files=())
    model = replace(course.model, start=start)
    return replace(course, data=data, model=model, availability=replace(course.availability, trace=""))


def with_sources(course: Config[Any], source: Callable[[DataSpec], str]) -> Config[Any]:
    """Replace each `data.source` that is no built-in data set, also in [nodes]. `source` gets the table."""
    nodes = dict(course.nodes)
    for name, seats in seat_tables(course).varied.items():
        if not is_named(nodes[name].data.get("source", "digits")):
            own = source(config_of(course, seats[0][0]).data)
            nodes[name] = replace(nodes[name], data={**nodes[name].data, "source": own})
    data = course.data if is_named(course.data.source) else replace(course.data, source=source(course.data))
    return replace(course, data=data, nodes=nodes)


def bare_part(course: Config[Any], own: Config[Any] | None, allowed: Collection[str]) -> Config[Any]:
    """As `host_part`, for a host that neither builds the course's model nor reads its data. Raises ConfigError."""
    if own is not None:
        refuse_other_course(own, to_mapping(course))
        return own
    refuse("the peer's course", bare_reaches(course), allowed)
    data, model = replace(course.data, files=()), replace(course.model, start="")
    return replace(course, data=data, model=model, availability=replace(course.availability, trace=""))


def bare_reaches(config: Config[Any]) -> Iterator[Reach]:
    """As `reaches`, but only those that a host uses which neither builds the course's model nor reads its data."""
    return (reach for reach in reaches(config) if not reach.field.startswith(_UNUSED))


def refuse_other_course(own: Config[Any], theirs: Mapping[str, Any]) -> None:
    """Raise ConfigError if the peers' course, given as nested tables, is not the one in this host's own file."""
    if is_course_of(own, theirs):
        return
    said = ""
    with suppress(AttributeError, KeyError, TypeError):  # no course has such tables
        said = disagreement(agreed_settings(to_mapping(own)), agreed_settings(completed(theirs, default_tables(own))))
    raise ConfigError(
        f"--course differs from the peers' course{said and f' ({said})'}; use the same file and options, or leave "
        "--course out to use theirs"
    )


def refuse_foreign_code(config: Config[Any], allowed: Collection[str]) -> None:
    """Raise ConfigError if a peer's course names code, models or files that the user of this host has not allowed.

    An import path can name anything that is installed here, even `os:system`. A function in `data.source` needs no
    permission here, because `host_part` never uses the peer's.
    """
    refuse("the peer's course", (reach for reach in reaches(config) if not reach.is_source), allowed)


def refuse_code_from_elsewhere(
    file: Path, read: Config[Any], allowed: Collection[str], used: Config[Any] | None = None
) -> None:
    """Raise ConfigError if a course file or run folder from elsewhere names code that the user has not allowed.

    `read`: the course as the file has it; `used`: the same after the options of the command line. Values that these
    options set need no permission.
    """
    known = set(reaches(read))
    refuse_references_of(file, (reach for reach in reaches(used or read) if reach in known), allowed)


def code_notes(config: Config[Any]) -> list[str]:
    """A note that lists the code of this host which a course runs; empty if it runs none."""
    named = [f"{reach.value} ({reach.field})" for reach in reaches(config) if reach.is_code]
    return [f"this course runs code of this host: {', '.join(named)}"] if named else []


def reaches(config: Config[Any]) -> Iterator[Reach]:
    """Find every field of a course that names code, pretrained models or files."""
    return references(to_mapping(config), config)
