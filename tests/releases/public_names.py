"""Finds the public names of a release, and describes how they are called. It works with the code of any release."""

from __future__ import annotations

import importlib
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path
from typing import Any

_FROM = re.compile(r"\bfrom (p2pfl[\w.]*) import (?:\(([^)]*)\)|([\w, ]+))")
_DOTTED = re.compile(r"(?<![\w./-])p2pfl(?:\.[A-Za-z]\w*)+(?::\w+)?")


def public_names(root: Path) -> list[str]:
    """What the packages export, and what pages and examples use: each as `module:name`, or as `module` alone."""
    names = {
        f"{module}:{name}"
        for module in ("p2pfl", "p2pfl.algorithms")
        if (root / module.replace(".", "/")).is_dir()
        for name in getattr(importlib.import_module(module), "__all__", ())
    }
    for path in (root / "README.md", *(root / "docs").rglob("*"), *(root / "examples").rglob("*")):
        if path.is_file() and path.suffix not in (".png", ".pyc"):
            text = path.read_text("utf-8")
            for module, bracketed, plain in _FROM.findall(text):
                listed = re.sub(r"#.*", "", bracketed or plain).split(",")
                names |= {f"{module}:{each.split()[0]}" for each in listed if each.strip()}
            names |= {_with_colon(dotted) for dotted in _DOTTED.findall(_FROM.sub("", text))}
    return sorted(names)


def _with_colon(dotted: str) -> str:
    """`p2pfl.join` becomes `p2pfl:join`, and a member gives its class. The name of a module stays as it is."""
    if ":" in dotted or inspect.ismodule(pkgutil.resolve_name(dotted)):
        return dotted
    owner, name = dotted.rsplit(".", 1)
    if inspect.ismodule(pkgutil.resolve_name(owner)):
        return f"{owner}:{name}"
    return _with_colon(owner)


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
    """The parameters of a name. For a class also its public members, as `module:Class.member`."""
    value = imported(name)
    found = {name: parameters(value)}
    for base in value.__mro__ if inspect.isclass(value) else ():
        if base.__module__.startswith("p2pfl"):
            for member in sorted(vars(base)):
                if not member.startswith("_"):
                    found[f"{name}.{member}"] = member_parameters(value, member)
    return found


def member_parameters(owner: type, member: str) -> dict[str, list[str]] | None:
    """The parameters of a method. None for any other member."""
    value = getattr(owner, member)
    return parameters(value) if inspect.isroutine(value) else None


def print_all() -> None:
    """Describe all public names of the release that `import p2pfl` finds, as JSON with one line for each."""
    root = Path(str(importlib.import_module("p2pfl").__file__)).parents[1]
    found = {key: value for name in public_names(root) for key, value in described(name).items()}
    lines = (f" {json.dumps(key)}: {json.dumps(value)}" for key, value in found.items())
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
