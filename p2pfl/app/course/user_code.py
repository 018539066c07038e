"""Finds where the code of an import path lies, without running it."""

from __future__ import annotations

import ast
import importlib.util
from pathlib import Path

__all__ = ["is_in_working_folder", "may_be_in"]


def may_be_in(path: str, folder: Path) -> bool:
    """Whether an import path may lead into a folder or through it, as a file, a link or a package."""
    where = path.rpartition(":")[0]
    named = Path(where) if where.endswith(".py") else Path(*where.split("."))
    try:
        steps = (named, *named.parents) if where.endswith(".py") else (named, *named.parents, Path(f"{named}.py"))
        return any(step.resolve().is_relative_to(folder.resolve()) for step in steps)
    except (OSError, ValueError, RuntimeError):  # an impossible name, or a loop of links
        return True


def is_in_working_folder(path: str) -> bool:
    """Whether a file directly in the working folder defines the name of an import path.

    A subfolder may have been unpacked from anywhere. A name that the file only imports may be any function, even
    `subprocess.run`.
    """
    where, _, name = path.rpartition(":")
    try:
        file = Path(where) if where.endswith(".py") else _file_of(where)
        # Both count, because the modules beside a link can be imported, too.
        if file is None or {file.parent.resolve(), file.resolve().parent} != {Path.cwd().resolve()}:
            return False
        return any(name in _defined(statement) for statement in ast.parse(file.read_bytes()).body)
    except (OSError, ValueError, RuntimeError, SyntaxError):
        return False


def _file_of(module: str) -> Path | None:
    """The source of a module outside of packages. The search for any other one would import its package."""
    spec = importlib.util.find_spec(module) if module.isidentifier() else None
    return Path(spec.origin) if spec is not None and spec.origin and spec.has_location else None


def _defined(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
            return [name]
        case ast.Assign(targets=targets, value=ast.Call()):  # an algorithm is an object
            return [target.id for target in targets if isinstance(target, ast.Name)]
        case ast.AnnAssign(target=ast.Name(id=name), value=ast.Call()):
            return [name]
    return []
