"""The declaration of an option: a typed field of a dataclass, with its docstring.

The parser, the help, the keywords of the Python functions and the reference all read it through `options_of`. A field
whose value is a dataclass is a table: its options have the name of the field as their prefix, as in `--train.lr`.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass, replace
from functools import cache, reduce
from itertools import pairwise
from operator import or_
from pathlib import Path
from types import GenericAlias, UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

__all__ = [
    "SHORT", "Flat", "Given", "Hidden", "Option", "Positional", "Remainder", "Repeated", "ScriptArguments",
    "Unrecognized", "alternatives", "docstrings", "options_of", "with_values",
]  # fmt: skip

T = TypeVar("T")

Flat = Annotated[T, "flat"]
"""A table whose options have no prefix."""
Hidden = Annotated[T, "hidden"]
"""A field that is not an option."""
Positional = Annotated[T, "positional"]
"""An argument that is given by its position. A tuple takes all that are left."""
Repeated = Annotated[tuple[T, ...], "repeated"]
"""An option that may be given several times, and keeps all values. Of other options, the last one counts."""
Remainder = Annotated[tuple[str, ...], "positional", "remainder"]
"""Everything after the other arguments, even if it looks like an option."""
ScriptArguments = Annotated[tuple[str, ...], "positional", "of script"]
"""Those of a user's script. An unknown option is still a mistake, since the script might ignore it in silence."""
Unrecognized = Annotated[tuple[str, ...], "unrecognized"]
"""All that the command does not know, for a second parser."""

Given = dict[tuple[str, ...], Any]
"""Values of options, by their paths."""

SHORT = {
    "--compute": "--compute.name", "--data": "--data.source", "--label": "--data.label", "--time": "--data.time",
    "--open": "--topology.open", "-v": "--verbose",
}  # fmt: skip
"""Short names. Each works in the commands that have the long one."""


class Option(NamedTuple):
    """One option, or one argument."""

    name: str  # as it is typed, such as --train.batch-size; in capitals for an argument
    path: tuple[str, ...]  # the fields that lead to its value
    hint: Any
    default: Any  # MISSING if it must be given
    marks: tuple[object, ...]
    table: type
    field: str

    @property
    def is_switch(self) -> bool:
        """Whether it works without a value. Then `negative` turns it off."""
        return bool in alternatives(self.hint)

    @property
    def negative(self) -> str:
        """The name that turns a switch off, such as --train.no-shuffle."""
        prefix, dot, last = self.name[2:].rpartition(".")
        return f"--{prefix}{dot}no-{last}"

    @property
    def meaning(self) -> str:
        """The docstring of its field."""
        return docstrings(self.table).get(self.field, "The algorithm." * (self.name == "--course.name"))


def options_of(kind: type, default: object = None, prefix: str = "--", path: tuple[str, ...] = ()) -> Iterator[Option]:
    """All options of a dataclass. `default`: an instance whose values replace the declared defaults.

    A text in `Annotated` that begins with two hyphens is the name of the option, if that is not the name of its field.
    """
    for each in fields(kind):
        marked = _hints(kind)[each.name]
        hint, *marks = get_args(marked) if get_origin(marked) is Annotated else (marked,)
        if "hidden" in marks or not each.init:
            continue
        value, here = _default_of(kind if default is None else default, each.name), (*path, each.name)
        name = each.name.upper() if "positional" in marks else prefix + each.name.replace("_", "-")
        name = next((mark for mark in marks if str(mark).startswith("--")), name)
        option = Option(name, here, hint, value, tuple(marks), kind, each.name)
        if is_dataclass(value):
            yield from options_of(type(value), value, prefix if "flat" in marks else f"{name}.", here)
        elif isinstance(value, Mapping) and value:  # each key that it has is an option
            for key, inner in value.items():
                named = f"{name}.{key.replace('_', '-')}"
                yield option._replace(name=named, path=(*here, key), hint=_hint_of(inner, hint), default=inner)
        else:
            yield option


@cache
def _hints(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


def _hint_of(value: object, mapping: Any) -> Any:
    """The type of a mapping's entry: that of its present value, unless all entries are tuples of one length."""
    if not isinstance(value, (tuple, list)):
        return type(value)
    declared = (Any, *get_args(mapping))[-1]
    if get_origin(declared) is tuple and ... not in get_args(declared):
        return declared
    return GenericAlias(type(value), (reduce(or_, map(type, value or ("",))), ...))


def _default_of(table: Any, name: str) -> Any:
    """The value of a field in an instance, or its default in a class."""
    if not isinstance(table, type):
        return table[name] if isinstance(table, Mapping) else getattr(table, name)
    [found] = (each for each in fields(table) if each.name == name)
    return found.default if found.default_factory is MISSING else found.default_factory()


def with_values(table: Any, given: Given) -> Any:
    """An instance of a dataclass, or a copy of an instance, with the values of some options. It checks them itself."""
    own = {}
    for name in dict.fromkeys(path[0] for path in given):
        inner = {path[1:]: value for path, value in given.items() if path[0] == name}
        own[name] = inner[()] if () in inner else with_values(_default_of(table, name), inner)
    if isinstance(table, type):
        return table(**own)
    return {**table, **own} if isinstance(table, Mapping) else replace(table, **own)


def alternatives(hint: Any) -> tuple[Any, ...]:
    """The members of a union, or else the type itself."""
    return get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)


@cache
def docstrings(kind: type) -> Mapping[str, str]:
    """The docstring of each field of a class and its bases. Python drops them, so they are read from the source."""
    found = {name: text for base in reversed(kind.__bases__) for name, text in docstrings(base).items()}
    for pair in pairwise(_statements(kind) if inspect.get_annotations(kind) else ()):
        match pair:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                found[name] = " ".join(text.split())
    return found


def _statements(kind: type) -> list[ast.stmt]:
    """The body of a class. Ours are parsed alone, because `inspect.getsource` would parse their whole files."""
    try:
        text = Path(inspect.getfile(kind)).read_text("utf-8") if kind.__module__.startswith("p2pfl.") else ""
        alone = re.search(rf"^class {kind.__qualname__}\b.*\n(?:[ )].*\n|\n)*", text, re.MULTILINE)
        declared: Any = ast.parse(alone[0] if alone else textwrap.dedent(inspect.getsource(kind))).body[0]
    except OSError, TypeError, SyntaxError:  # a user's class may have no source
        return []
    return list(declared.body)
