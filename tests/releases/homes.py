"""Finds the module that defines each name, by reading the source. It works with the code of any release."""

from __future__ import annotations

import ast
import importlib
import json
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Names:
    """The names at the top of one module."""

    is_package: bool
    defined: set[str] = field(default_factory=set)
    imported: dict[str, tuple[str, str]] = field(default_factory=dict)
    exported: list[str] = field(default_factory=list)

    def read(self, statements: Iterable[ast.stmt]) -> None:
        for statement in statements:
            match statement:
                case ast.Assign(targets=[ast.Name("__all__")], value=value):
                    self.exported = ast.literal_eval(value)
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                    self.defined.add(name)
                case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target):
                    self.defined |= {each.id for each in ast.walk(target) if isinstance(each, ast.Name)}
                case ast.ImportFrom(module=str(module), names=names) if module.startswith("p2pfl"):
                    self.imported |= {each.asname or each.name: (module, each.name) for each in names}
                case ast.If(body=body):
                    self.read(body)


def modules_of(root: Path) -> dict[str, Names]:
    found = {}
    for path in sorted((root / "p2pfl").rglob("*.py")):
        module = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        found[module] = Names(is_package=path.stem == "__init__")
        found[module].read(ast.parse(path.read_bytes()).body)
    return found


def homes(modules: dict[str, Names], documented: Iterable[str]) -> dict[str, dict[str, list[str]]]:
    """By module, the `public` names that it defines or passes on, and the `other` names of its `__all__`.

    Public are the `documented` names, each as `module:name`.
    """
    waiting = [(module, name) for module, _, name in (each.partition(":") for each in documented)]
    public: dict[str, set[str]] = {module: set() for module in modules}
    for module, name in waiting:
        if module not in modules:
            continue  # the path of an earlier release
        if name in modules[module].imported:
            waiting.append(modules[module].imported[name])
        elif name not in modules[module].defined:
            continue  # a module, or a member of a class
        public[module].add(name)
    return {
        module: {"public": sorted(public[module]), "other": sorted({*names.exported} - public[module])}
        for module, names in modules.items()
        if public[module] or names.exported
    }


def print_all(imports: str) -> None:
    """The homes in the release that `import p2pfl` finds, as JSON. `imports`: the folder of its `imports.json`."""
    root = Path(str(importlib.import_module("p2pfl").__file__)).parents[1]
    found = homes(modules_of(root), json.loads(Path(imports, "imports.json").read_bytes()))
    lines = (f" {json.dumps(module)}: {json.dumps(names)}" for module, names in found.items())
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
