"""The text of --help for a dataclass of options: the common options first, and the others by table on request."""

import inspect
import os
import re
import textwrap
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass
from typing import Any, Literal, get_args, get_origin

from p2pfl.terminal.options import SHORT, Option

__all__ = ["HelpPage", "placeholder", "shown_default"]

_TABLES = {"Policy": "policy", "IdentityOptions": "trust", "LogOptions": "monitor", "MonitorOptions": "monitor"}
"""The tables of options without a prefix, by the class that declares them. All others are in `general`."""
_VALUES = {bool: "True|False", str: "TEXT"}
_INDENT = 28


@dataclass(frozen=True, slots=True)
class HelpPage:
    """The first page of a command's help."""

    common: str = ""
    """The names of the common options, separated by spaces; empty: all options."""
    usage: str = ""
    """The command with its arguments, if it reads them itself."""
    about: str = ""
    """The description; by default the docstring of the options."""
    note: str = ""
    """A paragraph after the options, such as the origin of their defaults."""
    script_usage: str = ""
    """The form of the command that runs a script. It comes first."""

    def text(self, kind: type, options: Sequence[Option], program: str, topic: str) -> str:
        """The help on `topic`: a table, an option, `all`, or nothing."""
        arguments = [each for each in options if "positional" in each.marks]
        named = {each.name: each for each in reversed(options) if each not in arguments}
        options = [each for each in options if named.get(each.name) is each and "unrecognized" not in each.marks]
        start = f"usage: {self.script_usage} [OPTIONS]\n   or:" if self.script_usage else "usage:"
        parts = [" ".join([start, self.usage or program, *map(_in_usage, arguments), "[OPTIONS]"])]
        about = [_filled(each) for each in (self.about or inspect.getdoc(kind) or "").split("\n\n")]
        about += [_listed("arguments:", arguments)] * bool(arguments)
        chosen = [each for each in options if topic == _table(each) or f".{topic}." in f".{each.name[2:]}."]
        if topic == "all" or not self.common:
            chosen, parts = options, [*parts, *about]
        for heading in dict.fromkeys(map(_heading, chosen)):
            parts.append(_listed(heading, (each for each in chosen if _heading(each) == heading)))
        if self.common and not chosen:
            common = (named[f"--{name}"] for name in self.common.split() if f"--{name}" in named)
            parts += [*about, _listed("common options:", common, brief=True)]
        parts += [_filled(self.note)] if self.note else []
        if self.common:
            wrong = f"There is no table {topic!r}. " if topic and not chosen else ""
            more = f"{wrong}--help TABLE shows the options of one table, and --help all shows everything. The tables:"
            parts.append(f"{_filled(more)}\n{_filled(', '.join(dict.fromkeys(map(_table, options))), '  ', 2)}")
        return "\n\n".join(parts) + "\n"


def placeholder(hint: Any) -> str:
    """The words that stand for a value of this type.

    >>> placeholder(tuple[int, ...]), placeholder(float | None), placeholder(Literal["a", "b"])
    ('INT ...', 'FLOAT', 'a|b')
    """
    origin, inner = get_origin(hint), [each for each in get_args(hint) if each not in (..., type(None))]
    if origin is dict:
        return "KEY VALUE ..."
    if origin in (tuple, list):
        return " ".join(map(placeholder, inner)) + " ..." * (len(inner) == 1)
    if origin is not None:
        return "|".join(map(str if origin is Literal else placeholder, inner))
    return _VALUES.get(hint) or getattr(hint, "__name__", "value").upper()


def shown_default(option: Option) -> str:
    """The default as one types it; empty if there is none."""
    value = option.default
    if isinstance(value, (tuple, list, dict)):
        return " ".join(map(str, value))
    if value is True:
        return f"on; {option.negative} turns it off"
    return "" if value is None or value is False or value is MISSING else str(value)


def _table(option: Option) -> str:
    owner = next(base for base in option.table.__mro__ if option.field in inspect.get_annotations(base))
    return option.name[2:].partition(".")[0] if "." in option.name else _TABLES.get(owner.__name__, "general")


def _heading(option: Option) -> str:
    is_of_table = "." in option.name and option.field in option.path[1:]
    prefix = ".".join(option.name[2:].split(".")[: -1 if option.field == option.path[-1] else -2])
    return f"{prefix} options: {inspect.getdoc(option.table)}" if is_of_table else f"{_table(option)} options:"


def _in_usage(argument: Option) -> str:
    name = placeholder(argument.hint) if get_origin(argument.hint) is Literal else argument.name
    name += " ..." * (get_origin(argument.hint) is tuple)
    return name if argument.default is MISSING else f"[{name}]"


def _listed(heading: str, options: Iterable[Option], *, brief: bool = False) -> str:
    """A list of options. `brief`: show only the first sentence of each meaning, or its list of `choices`."""
    lines = [_filled(heading)]
    for each in options:
        names = ", ".join((*(name for name, full in SHORT.items() if full == each.name), each.name))
        start = f"  {names} {'' if each.hint is bool or 'positional' in each.marks else placeholder(each.hint)}"
        meaning = re.split(r"(?<=\.) (?!`)", each.meaning)[0] if brief else each.meaning
        meaning += f" (default: {default})" if (default := shown_default(each)) else ""
        if len(start) >= _INDENT - 1 or not meaning:
            lines.append(start.rstrip())
            start = ""
        lines.append(_filled(meaning, start.ljust(_INDENT), _INDENT))
    return "\n".join(filter(None, lines))


def _filled(text: str, start: str = "", indent: int = 0) -> str:
    width = 80
    with suppress(OSError, ValueError):  # shutil could tell, but it loads three libraries for compression
        width = min(max(int(os.environ.get("COLUMNS") or os.get_terminal_size().columns) or width, 60), 120)
    wrapper = textwrap.TextWrapper(width, start, " " * indent, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(" ".join(text.split()))
