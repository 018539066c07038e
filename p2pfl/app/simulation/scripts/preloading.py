"""Loads a script's libraries once, in the server from which its members are forked."""

from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from p2pfl.app.simulation.scripts.process_state import is_users_spec

__all__ = ["preload", "quiet_fork"]

_OF_A_MEMBER = ("P2PFL_RANK", "P2PFL_SIZE")
_OF_ANY_GROUP = ("numpy.random", "p2pfl.group.group", "filelock")
_OF_TORCH = ("p2pfl.modules.kinds", "p2pfl.modules.personal", "torch._dynamo")  # any optimizer loads the last one


def preload(most: int | None) -> int | None:
    """Make so many of the imports of the script in `sys.argv`.

    An import spoils this process if it fails, starts a thread, or asks which member it is for. The result is then the
    number of the imports before it, and otherwise None.
    """
    asked = _watch_identity()
    for number, (module, names) in enumerate(_imports(Path(sys.argv[0]))):
        if number == most:
            break
        try:
            loaded = import_module(module)
            for name in names:
                if not hasattr(loaded, name):
                    import_module(f"{module}.{name}")
        except BaseException:  # noqa: BLE001 - each member raises it again, in its script
            return number
        if asked or _has_threads():
            return number
    return None


def quiet_fork() -> int:
    """Fork without Python's warning about threads. `preload` allows only those that a fork can do without."""
    with warnings.catch_warnings(action="ignore"):
        return os.fork()


def _imports(script: Path) -> Iterator[tuple[str, list[str]]]:
    yield from ((module, []) for module in _OF_ANY_GROUP)
    with suppress(OSError, SyntaxError, ValueError):  # the members raise it
        yield from _leading_imports(script, {script})
    if "torch" in sys.modules:
        yield from ((module, []) for module in _OF_TORCH)


def _leading_imports(file: Path, seen: set[Path]) -> Iterator[tuple[str, list[str]]]:
    """The imports before any code of the user's runs. That code may set a variable that a later import reads."""
    tree = ast.parse(file.read_bytes())
    for statement in tree.body[ast.get_docstring(tree) is not None :]:
        match statement:
            case ast.Import(aliases):
                imports: dict[str, list[str]] = {each.name: [] for each in aliases}
            case ast.ImportFrom(str(module), aliases, 0):
                imports = {module: [each.name for each in aliases if each.name != "*"]}
            case _:
                return
        for module, names in imports.items():
            if (spec := find_spec(module.partition(".")[0])) is None:
                return
            if is_users_spec(spec):
                if spec.origin and (own := Path(spec.origin)) not in seen:
                    yield from _leading_imports(own, seen | {own})
                return
            yield module, names


def _watch_identity() -> list[object]:
    """A list that grows whenever code reads a variable or an argument that differs between the members."""
    asked: list[object] = []

    class WatchedEnvironment(type(os.environ)):  # type: ignore[misc]  # the class is private
        def __getitem__(self, name: str) -> Any:
            if name in _OF_A_MEMBER:
                asked[:] = [name]
            return super().__getitem__(name)

    class WatchedArguments(list[str]):
        def __getitem__(self, place: Any) -> Any:
            if "{rank}" in str(found := super().__getitem__(place)):
                asked[:] = [found]
            return found

        def __iter__(self) -> Iterator[str]:
            return iter(self[:])

    os.environ.__class__ = WatchedEnvironment
    sys.argv = WatchedArguments(sys.argv)
    return asked


def _has_threads() -> bool:
    """Whether a fork would lack a thread, such as one of polars or of CUDA's driver."""
    if _threads() > 1:  # OpenBLAS ends its threads at a fork, and starts them again when it needs them
        if (child := quiet_fork()) == 0:
            os._exit(0)
        os.waitpid(child, 0)
    return _threads() > 1


def _threads() -> int:
    """The number of threads, without those of jemalloc, which works without them in a fork."""
    found = 0
    for name in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # it has just ended
            found += not name.read_bytes().startswith(b"jemalloc")
    return found
