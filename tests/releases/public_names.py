"""Describes how the public names are called. The API page decides which names and members those are."""

from __future__ import annotations

import importlib
import inspect
import json
import re
import sys
from typing import Any

from tests.reference.api_entries import is_our_class, members, promises


def imported(name: str) -> Any:
    """What `from module import name` gives."""
    module, _, attribute = name.partition(":")
    if not attribute:
        return importlib.import_module(module)
    return getattr(__import__(module, fromlist=[attribute]), attribute)


def parameters(function: Any) -> dict[str, list[str]] | None:
    """The parameters that a call can give by position, can give by keyword, and must give. None without a signature."""
    try:
        every = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    by_position = [each.name for each in every if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    by_keyword = [each.name for each in every if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)]
    required = [each.name for each in every if each.default is each.empty and each.name in (*by_position, *by_keyword)]
    by_position += ["*" for each in every if each.kind == each.VAR_POSITIONAL]
    for each in every:
        if each.kind == each.VAR_KEYWORD:
            by_keyword += _keywords(function, str(each.annotation))
    return {"position": by_position, "keyword": by_keyword, "required": required}


def _keywords(function: Any, annotation: str) -> list[str]:
    """The keys of `**options: Unpack[Keys]`. Other `**options` take any keyword, which is written `**`."""
    typed = re.fullmatch(r"Unpack\[(\w+)\]", annotation)
    if typed is None:
        return ["**"]
    written = function.__init__ if inspect.isclass(function) else function
    return list(inspect.unwrap(written).__globals__[typed[1]].__annotations__)


def described(name: str) -> dict[str, Any]:
    """The parameters of a name. For a class also its members, as `module:Class.member`.

    Internal members without an underscore are among them, because releases up to 0.6.0 have pinned those.
    """
    value = imported(name)
    found = {name: parameters(value)}
    if is_our_class(value):
        bases = [base for base in value.__mro__ if base.__module__.startswith("p2pfl")]
        attributes = {member for base in bases for member in vars(base) if not member.startswith("_")}
        for member in sorted({*attributes, *members(value, listed=())}):
            found[f"{name}.{member}"] = member_parameters(value, member)
    return found


def member_parameters(owner: type, member: str) -> dict[str, list[str]] | None:
    """The parameters of a method. None for any other member."""
    value = getattr(owner, member, None)  # a field may exist only in instances
    return parameters(value) if inspect.isroutine(value) else None


def pinned() -> dict[str, Any]:
    """The pins of a release of this code: the names and members on its API page, with their parameters."""
    found = {}
    for name, promise in sorted(promises().items()):
        value = imported(name)
        found[name] = parameters(value) if promise.is_called else None
        for member in sorted(promise.members):
            found[f"{name}.{member}"] = member_parameters(value, member)
    return found


def print_all() -> None:
    """Describe all public names of the release that `import p2pfl` finds, as JSON with one line for each."""
    lines = (f" {json.dumps(key)}: {json.dumps(value)}" for key, value in pinned().items())
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
