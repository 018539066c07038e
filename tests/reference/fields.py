"""Reads the fields of settings classes: their types, defaults and docstrings."""

import re
import typing
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from pathlib import Path
from typing import Any

from p2pfl.course.config import Config
from p2pfl.terminal.options import docstrings
from p2pfl.text import toml_value

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"(<!-- table: ([\w -]+?) -->\n).*?(<!-- end -->)", re.DOTALL)
_TYPES = {bool: "true or false", int: "integer", float: "number", str: "text", Path: "path"}


def cell(text: str) -> str:
    """A text as the cell of a table."""
    return " ".join(text.split()).replace("|", "\\|")


@dataclass(frozen=True, slots=True)
class Option:
    """One field of a table of the course file."""

    name: str
    kind: str
    default: str
    meaning: str

    @property
    def row(self) -> str:
        return f"| `{self.name}` | {self.kind} | {self.default} | {self.meaning} |"


def options(settings: type, prefix: str = "") -> Iterator[Option]:
    """All fields of a settings class, and those of the tables in it."""
    kinds, texts = typing.get_type_hints(settings), docstrings(settings)
    for each in fields(settings):
        if each.name in ("name", "text") and settings in (Config, type(Config)):
            continue
        if is_dataclass(kinds[each.name]):
            yield from options(typing.cast("type", kinds[each.name]), f"{prefix}{each.name}.")
        else:
            meaning = cell(texts.get(each.name, ""))
            yield Option(prefix + each.name, kind_of(kinds[each.name]), _default(each), meaning)


def kind_of(hint: Any) -> str:
    """The type of a field in words.

    >>> kind_of(float), kind_of(tuple[str, ...]), kind_of(dict[str, int])
    ('number', 'list', 'table')
    """
    if hint in _TYPES:
        return _TYPES[hint]
    plain = typing.get_origin(hint)
    if plain in (tuple, dict):
        return "list" if plain is tuple else "table"
    kinds = (each for each in typing.get_args(hint) if each is not type(None))
    return " or ".join(dict.fromkeys(_TYPES.get(each, "text") for each in kinds))


def _default(field: Field[Any]) -> str:
    value = field.default if field.default is not MISSING else typing.cast("Any", field.default_factory)()
    return f"`{toml_value(value)}`"


def titled(rows: Iterable[Option]) -> str:
    """The rows as a table."""
    return "\n".join(["| option | type | default | meaning |", "|---|---|---|---|", *(option.row for option in rows)])
