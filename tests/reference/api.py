"""The tables of docs/reference/api.md: each public name with its signature and the first paragraph of its docstring."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

from p2pfl import ALGORITHMS
from tests.reference.fields import BLOCK, ROOT, cell

WHOLE = ("p2pfl", "p2pfl.algorithms")
"""Modules whose whole `__all__` is public. Of the others, only what pages and examples import is."""
TABLES = ("DataSpec", "FedAvgSettings", "FedProxSettings", "MixingSettings", "ModelSpec", "PartitionSpec", "TrainSpec")
"""Classes whose parameters are in docs/reference/course-files.md."""
MEMBERS = {
    "Group": "rounds finish average sum start_from step contributors counted latest members leader is_leader node "
    "invitation",
    "Node": "start run stop begin_stop add name seat addresses peers linked meet ask_all tell_all agree events observe "
    "emit notify_change websocket asgi",
    "Peer": "name seat connected tell ask stream gone",
    "Identity": "load_or_create",
    "NetworkKey": "generate load save",
    "MemoryNetwork": "transport kill partition heal",
    "Averaging": "broadcast absorb state resume",
    "Training": "train state resume",
    "Setup": "algorithm",
    "Outcome": "module frame plot",
    "Sweep": "frame plot",
}
"""The methods and properties that the page shows, by class."""


def public() -> dict[str, list[str]]:
    """The public names, by module."""
    found: dict[str, set[str]] = {module: set(import_module(module).__all__) for module in WHOLE}
    for program in _programs():
        for node in ast.walk(ast.parse(program)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "p2pfl":
                found.setdefault(str(node.module), set()).update(alias.name for alias in node.names)
    return {
        module: sorted(found[module], key=lambda name: (name.lower(), name))
        for module in (*WHOLE, *sorted(found.keys() - WHOLE))
    }


def _programs() -> Iterator[str]:
    for path in (ROOT / "examples").rglob("*.py"):
        yield path.read_text("utf-8")
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")):
        yield from re.findall(r"```python\n(.*?)```", BLOCK.sub("", page.read_text("utf-8")), re.DOTALL)


def api() -> str:
    """A section for each module."""
    sections = []
    for module, names in public().items():
        rows = [f"| `{cell(shown)}` | {text} |" for name in names for shown, text in _entries(module, name)]
        sections.append("\n".join([f"### `{module}`", "", "| name | description |", "|---|---|", *rows]))
    rows = [
        f"| `{name}` | `{each.settings.__module__}.{each.settings.__name__}` |" for name, each in ALGORITHMS.items()
    ]
    sections.append("\n".join(["### Settings classes", "", "| algorithm | class |", "|---|---|", *rows]))
    return "\n\n".join(sections)


def _entries(module: str, name: str) -> Iterator[tuple[str, str]]:
    """The signature and the description of a name, and those of its members."""
    if module.startswith("p2pfl.integrations."):
        yield _callback(module, name)
        return
    value = getattr(import_module(module), name)
    if inspect.isfunction(value) and value.__name__ == name:
        yield _function(name, value), _summary(value.__doc__)
    elif inspect.isclass(value) and value.__module__.startswith("p2pfl."):
        yield _class(name, value), _summary(value.__doc__)
        for member in MEMBERS.get(name, "").split():
            found = inspect.getattr_static(value, member)
            shown = f"{name}.{member}"
            if not isinstance(found, property):
                shown = _function(shown, getattr(value, member))
            yield shown, _summary(inspect.getdoc(getattr(value, member)))
    else:
        yield name, _summary(_constant(module, name))


def _function(name: str, value: Any) -> str:
    signature = inspect.signature(value)
    returns = "" if signature.return_annotation in (signature.empty, "None") else f" -> {signature.return_annotation}"
    return f"{'async ' if inspect.iscoroutinefunction(value) else ''}{name}({_parameters(signature)}){returns}"


def _class(name: str, value: type) -> str:
    """A class with the parameters of its constructor. Errors show their bases instead, for `except`."""
    if issubclass(value, BaseException | Enum):
        return f"class {name}({', '.join(base.__name__ for base in value.__bases__)})"
    parameters = "..." if name in TABLES else _parameters(inspect.signature(value))
    return f"{name}({parameters})" if parameters not in ("", "*args, **kwargs") else f"class {name}"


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


def _summary(docstring: str | None) -> str:
    return cell(inspect.cleandoc(docstring or "").partition("\n\n")[0])


def _statements(module: str) -> list[ast.stmt]:
    spec = find_spec(module)
    assert spec is not None and spec.origin is not None, module
    return ast.parse(Path(spec.origin).read_text("utf-8")).body


def _constant(module: str, name: str) -> str:
    """The text below the assignment of a name, in the module that defines it."""
    body = [each for top in _statements(module) for each in (top.body if isinstance(top, ast.If) else [top])]
    for statement, following in pairwise(body):
        match statement, following:
            case ast.ImportFrom(module=str(home), names=names), _ if name in [each.name for each in names]:
                return _constant(home, name)
            case ast.Assign([ast.Name(found)]) | ast.AnnAssign(ast.Name(found)), ast.Expr(ast.Constant(str(text))):
                if found == name:
                    return text
    return ""


def _callback(module: str, name: str) -> tuple[str, str]:
    """A class of an integration, read from its source because its library may not be installed."""
    [found] = [each for each in _statements(module) if isinstance(each, ast.ClassDef) and each.name == name]
    [constructor] = [each.args for each in found.body if isinstance(each, ast.FunctionDef) and each.name == "__init__"]
    for each in ast.walk(constructor):
        if isinstance(each, ast.arg):
            each.annotation = None
    return f"{name}({ast.unparse(constructor).removeprefix('self, ')})", _summary(ast.get_docstring(found))
