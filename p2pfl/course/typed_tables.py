"""Converts the tables of a course file to their types, and names each mistake with its field."""

import dataclasses
import difflib
import re
import typing
from collections.abc import Iterable, Mapping
from functools import lru_cache
from types import NoneType
from typing import Any

import msgspec

from p2pfl.bounds import choices_of, choose
from p2pfl.errors import ConfigError

__all__ = ["field_types", "nearest", "plain_tables", "readable_tables", "typed_table"]


def readable_tables(given: Mapping[str, Any], types: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """The tables without the fields that have mistakes, and all mistakes: by field, or else by table."""
    found, mistakes = dict[str, Any](), dict[str, str]()
    for section in given:
        if section not in types:
            mistakes[section] = f"{section} is not known{nearest(section, [*types, 'world'])}"
            continue
        value = given[section]
        while section not in found:
            try:
                found[section] = typed_table(section, types[section], value)
            except ConfigError as error:
                named = re.match(rf"{section}\.(\w+)", sentence := str(error))
                field = named[1] if named and isinstance(value, Mapping) and named[1] in value else ""
                if not any(earlier in sentence for earlier in mistakes):  # else it may follow from that
                    mistakes[f"{section}.{field}" if field else section] = sentence
                if not field:
                    break
                value = {name: each for name, each in value.items() if name != field}
    return found, mistakes


def typed_table(name: str, kind: Any, value: Any) -> Any:
    """The table with this name as a value of its type. Raises ConfigError for its first mistake."""
    _check_names(name, kind, value)
    try:
        return msgspec.convert(value, kind, strict=True)
    except msgspec.ValidationError as error:
        what, _, where = str(error).partition(" - at `$")
        raise ConfigError(f"{name}{where.rstrip('`')}: {what[:1].lower()}{what[1:]}") from error


def _check_names(name: str, kind: Any, value: Any) -> None:
    """Raises ConfigError for a name or a choice that is not known, in a table or in one of the tables in it."""
    if isinstance(value, str) and (choices := choices_of(kind)):
        choose(name, value, choices)
    if typing.get_origin(kind) is dict and isinstance(value, Mapping):
        for key, inner in value.items():
            _check_names(f"{name}.{key}", typing.get_args(kind)[1], inner)
    if not dataclasses.is_dataclass(kind):
        return
    if not isinstance(value, Mapping):
        raise ConfigError(f"{name} is {value!r}; it must be a table, [{name}]")
    types = field_types(typing.cast("type", kind))
    known = {field.name for field in dataclasses.fields(kind)}
    for key in (key for key in value if key not in known):
        raise ConfigError(f"{name}.{key} is not known{nearest(key, known)}")
    for key, inner in value.items():
        _check_names(f"{name}.{key}", types[key], inner)


def plain_tables(value: Any) -> Any:
    """The value with a dict for each dataclass in it. Unlike `dataclasses.asdict`, this copies no other object."""
    if isinstance(value, (str, int, float, NoneType)):
        return value
    if dataclasses.is_dataclass(value):
        return {field.name: plain_tables(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {key: plain_tables(each) for key, each in value.items()}
    if isinstance(value, list):
        return [*map(plain_tables, value)]
    return tuple(map(plain_tables, value)) if isinstance(value, tuple) else value


@lru_cache(maxsize=256)
def field_types(kind: Any) -> dict[str, Any]:
    """The type of each field of a dataclass."""
    return typing.get_type_hints(kind)


def nearest(name: str, choices: Iterable[str]) -> str:
    """The end of a sentence about an unknown name: the choice that may be meant, or else all."""
    swapped = [each for each in choices if sorted(each) == sorted(name)]
    close = swapped or difflib.get_close_matches(name, list(choices), 1)
    return f"; did you mean {close[0]}?" if close else f"; known are {', '.join(sorted(choices))}"
