"""Reads the signatures and docstrings of public names and their members."""

import ast
import inspect
from annotationlib import Format, get_annotations
from collections.abc import Collection
from enum import Enum
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.system.declarations import signature_of
from tests.reference.api_names import INTERNAL, OPAQUE, TABLES, UNBUILT
from tests.reference.fields import ROOT

_STUBS = {"p2pfl": "__init__.pyi", "p2pfl.algorithms": "algorithm_exports.pyi"}


class Entry(NamedTuple):
    """A name as a program writes it, and its docstring."""

    signature: str
    text: str


def is_our_class(value: object) -> bool:
    return inspect.isclass(value) and value.__module__.startswith("p2pfl.")


def function(name: str, value: Any) -> Entry:
    shown = f"{name}({_parameters(signature_of(value))})"
    if inspect.iscoroutinefunction(value):
        shown = f"async {shown}"
    # The page shows the type as the source spells it. An evaluated one prints as `<class ...>`, or with an address.
    returned = get_annotations(value, format=Format.STRING).get("return", "None")
    if returned != "None":
        shown += f" -> {returned}"
    return Entry(shown, inspect.getdoc(value) or "")


def constructor(name: str, value: type) -> Entry:
    """A class with the parameters of its constructor. Errors show their bases instead, for `except`."""
    text = inspect.cleandoc(value.__doc__ or "")
    if issubclass(value, BaseException | Enum):
        return Entry(f"class {name}({', '.join(base.__name__ for base in value.__bases__)})", text)
    if value.__name__ in TABLES:
        return Entry(f"{name}(...)", text)
    parameters = _parameters(signature_of(value))
    if parameters in ("", "*args, **kwargs") or name in UNBUILT:
        return Entry(f"class {name}", text)
    return Entry(f"{name}({parameters})", text)


def members(value: type, listed: Collection[type]) -> dict[str, Entry]:
    """The public methods, properties and fields of a class, without those of its bases that are `listed` themselves."""
    if value.__name__ in (*TABLES, *OPAQUE):
        return {}
    covered = {each for base in value.__mro__[1:] if base in listed for each in base.__mro__}
    found: dict[str, Entry] = {}
    for base in reversed(value.__mro__):
        if base.__module__.startswith("p2pfl.") and base not in covered:
            found |= _declared(base, value)
    internal = INTERNAL.get(value.__name__, "").split()
    return {name: entry for name, entry in found.items() if not name.startswith("_") and name not in internal}


def _declared(base: type, value: type) -> dict[str, Entry]:
    """The members that one class statement declares, as its subclass `value` has them."""
    [statement] = [each for each in ast.walk(_tree(base.__module__)) if _is_class(each, base.__name__)]
    found = {}
    for each, following in pairwise([*statement.body, None]):
        match each:
            case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]):
                found[name] = Entry(name, _text(following) or _comment(base.__module__, each))
            case ast.FunctionDef(name="__init__"):
                found |= _attributes(each)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) if not name.startswith("_"):
                found[name] = _method(name, getattr(value, name))
    for name in getattr(base, "__slots__", ()):
        found.setdefault(name, Entry(name, ""))
    return found


def _method(name: str, member: Any) -> Entry:
    if inspect.isfunction(member) or inspect.ismethod(member):
        return function(name, member)
    return Entry(name, inspect.getdoc(member) or "")


def _attributes(initializer: ast.FunctionDef) -> dict[str, Entry]:
    """An attribute that only `__init__` declares is public if it has a docstring."""
    found = {}
    for each, following in pairwise(initializer.body):
        match each:
            case ast.AnnAssign(ast.Attribute(attr=name)) | ast.Assign([ast.Attribute(attr=name)]) if _text(following):
                found[name] = Entry(name, _text(following))
    return found


def _text(statement: ast.stmt | None) -> str:
    match statement:
        case ast.Expr(ast.Constant(str(text))):
            return inspect.cleandoc(text)
    return ""


def _comment(module: str, statement: ast.stmt) -> str:
    """The comment behind a field, as a sentence. One for a tool is left out."""
    comment = _source(module)[statement.lineno - 1].partition("  # ")[2]
    if not comment or comment.startswith(("noqa", "type:", "fmt:")):
        return ""
    return f"{comment[0].upper()}{comment[1:].removesuffix('.')}."


def _is_class(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.ClassDef) and node.name == name


def _parameters(signature: inspect.Signature) -> str:
    """Names and defaults. Types would double the length of each row."""
    shown = [
        each.replace(annotation=each.empty, default=_default(each.default))
        for each in signature.parameters.values()
        if each.name != "self" and not each.name.startswith("_")
    ]
    return str(inspect.Signature(shown))[1:-1].replace("Ellipsis", "...")


def _default(value: object) -> object:
    """A default, or `...` for an object whose text is long or differs between processes."""
    plain = value is inspect.Parameter.empty or value is None or isinstance(value, int | float | str | bytes)
    return value if (plain and not isinstance(value, Enum)) or value == () else ...


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse("\n".join(_source(module)))


@cache
def _source(module: str) -> list[str]:
    if module in _STUBS:
        return (ROOT / "p2pfl" / _STUBS[module]).read_text("utf-8").split("\n")
    spec = find_spec(module)
    assert spec is not None and spec.origin is not None, module
    return Path(spec.origin).read_text("utf-8").split("\n")


def constant(module: str, name: str) -> Entry:
    """With the text below the assignment of a name, in the module that defines it."""
    body = [each for top in _tree(module).body for each in (top.body if isinstance(top, ast.If) else [top])]
    for statement, following in pairwise([*body, None]):
        match statement:
            case ast.ImportFrom(str(home), names, level) if name in [each.name for each in names]:
                return constant(f"p2pfl.{home}" if level else home, name)
            case ast.Assign([ast.Name(found)]) | ast.AnnAssign(ast.Name(found)) if found == name:
                return Entry(name, _text(following))
    return Entry(name, "")


def callback(module: str, name: str) -> Entry:
    """A class of an integration, read from its source because its library may not be installed."""
    [found] = [each for each in _tree(module).body if _is_class(each, name)]
    [initializer] = [each for each in found.body if isinstance(each, ast.FunctionDef) and each.name == "__init__"]
    for each in ast.walk(initializer.args):
        if isinstance(each, ast.arg):
            each.annotation = None
    texts = [ast.get_docstring(found), ast.get_docstring(initializer)]
    signature = f"{name}({ast.unparse(initializer.args).removeprefix('self, ')})"
    return Entry(signature, "\n\n".join(filter(None, texts)))
