"""The text of --help for a dataclass of options: the common options first, and the others by table on request."""

from __future__ import annotations

import ast
import inspect
import re
import shutil
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import MISSING, dataclass, field, fields, is_dataclass
from functools import cache
from itertools import pairwise
from types import ModuleType
from typing import Any, Literal, get_args, get_origin, get_type_hints

import tyro

__all__ = ["HelpPage", "OptionHelp", "is_flat", "options_of"]

_TABLES = {"Policy": "policy", "IdentityOptions": "trust", "LogOptions": "monitor", "MonitorOptions": "monitor"}
"""The tables of options without a prefix, by the class that declares them. All others are in `general`."""
_VALUES = {int: "INT", float: "FLOAT", str: "TEXT"}
_INDENT = 28


@dataclass(frozen=True, slots=True)
class OptionHelp:
    """One option, as the help shows it."""

    name: str
    table: str
    value: str  # such as INT; empty for a switch
    default: str
    meaning: str
    heading: str  # of its group in the table


@dataclass(frozen=True, slots=True)
class HelpPage:
    """The first page of a command's help."""

    common: str = ""
    """The names of the common options, separated by spaces; empty: those in `written`, or else all options."""
    usage: str = ""
    """The command with its arguments, if they are not in the program's name."""
    about: str = ""
    """The description; by default the docstring of the options."""
    note: str = ""
    """A paragraph after the options, such as the origin of their defaults."""
    written: Mapping[str, str] = field(default_factory=dict)
    """The common options as the page shows them, and their meanings. With these, `first` needs no dataclass, whose
    module may take seconds to load."""
    tables: str = ""
    """The tables that a written page lists."""

    def first(self) -> str:
        """The written first page."""
        rows = "\n".join(_row(names, meaning) for names, meaning in self.written.items())
        parts = [f"usage: {self.usage} [OPTIONS]", *map(_filled, self.about.split("\n\n")), f"common options:\n{rows}"]
        return "\n\n".join([*parts, _more(self.tables)]) + "\n"

    def text(self, kind: type, default: object, program: str, topic: str, short: Mapping[str, str]) -> str:
        """The help on `topic`: a table, an option, `all`, or nothing. `short`: options by their short spellings."""
        options = list(options_of(kind, default))
        tables = dict.fromkeys(each.table for each in options)
        names = self.common.split() or [each.rpartition("--")[2].split()[0] for each in self.written]
        parts = [f"usage: {self.usage or program} [OPTIONS]"]
        about = [_filled(each) for each in (self.about or inspect.getdoc(kind) or "").split("\n\n")]
        chosen = [each for each in options if topic == each.table or f".{topic}." in f".{each.name[2:]}."]
        if topic == "all" or not names:
            chosen, parts = options, [*parts, *about]
        if chosen:
            for heading in dict.fromkeys(each.heading for each in chosen):
                parts.append(_listed(heading, (each for each in chosen if each.heading == heading), short))
        else:
            common = [each for name in names for each in options if each.name == f"--{name}"]
            parts += [*about, _listed("common options:", common, short, brief=True)]
        parts += [_filled(self.note)] if self.note else []
        if names:
            parts.append(_more(", ".join(tables), f"There is no table {topic!r}. " if topic and not chosen else ""))
        return "\n\n".join(parts) + "\n"


def _more(tables: str, before: str = "") -> str:
    more = f"{before}--help TABLE shows the options of one table, and --help all shows everything. The tables:"
    return f"{_filled(more)}\n{_filled(tables, '  ', 2)}"


def options_of(kind: type, default: object = None, prefix: str = "") -> Iterator[OptionHelp]:
    """All options of a dataclass, spelt as the parser takes them. `default`: an instance with their defaults."""
    hints, marked, declared = get_type_hints(kind), get_type_hints(kind, include_extras=True), _declarations(kind)
    for each in fields(kind):
        marks = getattr(marked[each.name], "__metadata__", ())
        if tyro.conf.Suppress in marks or not each.init:
            continue
        usual = each.default if each.default_factory is MISSING else each.default_factory()
        value, name = getattr(default, each.name, usual), prefix + each.name.replace("_", "-")
        if is_dataclass(value):
            yield from options_of(type(value), value, prefix if is_flat(marked[each.name]) else f"{name}.")
            continue
        owner, meaning = declared.get(each.name, ("", "The algorithm." if name == "course.name" else ""))
        table = prefix.partition(".")[0] or _TABLES.get(owner, "general")
        heading = f"{prefix[:-1]} options: {inspect.getdoc(kind)}" if prefix else f"{table} options:"
        if isinstance(value, Mapping) and value:  # each key is an option
            forms = [(f"{name}.{key.replace('_', '-')}", "VALUE", _shown(inner)) for key, inner in value.items()]
        elif hints[each.name] is bool:
            forms = [(name, "", f"on; --{prefix}no-{name.removeprefix(prefix)} turns it off" if value else "")]
        else:
            forms = [(name, _value(hints[each.name]), _shown(value))]
        yield from (OptionHelp(f"--{name}", table, takes, shown, meaning, heading) for name, takes, shown in forms)


def is_flat(hint: object) -> bool:
    """Whether a field with this type is a dataclass whose options have no prefix."""
    return any(getattr(mark, "name", None) == "" for mark in getattr(hint, "__metadata__", ()))


def _declarations(kind: type) -> dict[str, tuple[str, str]]:
    """For each field with a docstring: the name of the class that declares it, and the docstring."""
    found = {}
    for owner in filter(is_dataclass, reversed(kind.__mro__)):
        with suppress(OSError, TypeError, SyntaxError):  # a user's class may have no source
            declared: Any = _classes(inspect.getmodule(owner)).get(owner.__qualname__)
            declared = declared or ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0]
            for pair in pairwise(declared.body):
                match pair:
                    case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                        found[name] = declared.name, " ".join(text.split())
    return found


@cache
def _classes(module: ModuleType) -> dict[str, ast.ClassDef]:
    """The classes at the top level of a module's source. `inspect.getsource` would parse the module anew for each."""
    return {node.name: node for node in ast.parse(inspect.getsource(module)).body if isinstance(node, ast.ClassDef)}


def _value(hint: Any) -> str:
    """The placeholder that follows an option of this type.

    >>> _value(tuple[int, ...]), _value(float | None), _value(Literal["a", "b"])
    ('INT ...', 'FLOAT', 'a|b')
    """
    origin, inner = get_origin(hint), [each for each in get_args(hint) if each not in (..., type(None))]
    if origin is dict:
        return "KEY VALUE ..."
    if origin in (tuple, list):
        return " ".join(map(_value, inner)) + " ..." * (len(inner) == 1)
    if origin is not None:
        return "|".join(map(str if origin is Literal else _value, inner))
    return "True|False" if hint is bool else _VALUES.get(hint) or getattr(hint, "__name__", "value").upper()


def _shown(value: object) -> str:
    if isinstance(value, (tuple, list, dict)):
        return " ".join(map(str, value))
    return "" if value is None or value is MISSING else str(value)


def _listed(heading: str, options: Iterable[OptionHelp], short: Mapping[str, str], *, brief: bool = False) -> str:
    """A list of options. `brief`: show only the first sentence of each meaning, or its list of `choices`."""
    lines = [_filled(heading)]
    for each in options:
        names = ", ".join((*(name for name, full in short.items() if full == each.name), each.name))
        meaning = re.split(r"(?<=\.) (?!`)", each.meaning)[0] if brief else each.meaning
        meaning = f"{meaning} (default: {each.default})" if each.default else meaning
        lines.append(_row(f"{names} {each.value}".rstrip(), meaning))
    return "\n".join(filter(None, lines))


def _row(names: str, meaning: str) -> str:
    start = f"  {names}"
    if len(start) + 2 > _INDENT or not meaning:
        return f"{start}\n{_filled(meaning, ' ' * _INDENT, _INDENT)}".rstrip()
    return _filled(meaning, start.ljust(_INDENT), _INDENT)


def _filled(text: str, start: str = "", indent: int = 0) -> str:
    width = min(max(shutil.get_terminal_size().columns, 60), 120)
    wrapper = textwrap.TextWrapper(width, start, " " * indent, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(" ".join(text.split()))
