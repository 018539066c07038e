"""Loads a script's libraries once, in the server from which its members are forked."""

import ast
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from itertools import chain
from pathlib import Path
from typing import Any

from p2pfl.errors import MessageError
from p2pfl.script.simulation.process_state import is_users_spec
from p2pfl.script.simulation.shared_checks import valid_signatures
from p2pfl.system.inherited import InheritedDescriptors
from p2pfl.terminal.script_file import module_files
from p2pfl.wire.fields import check_fields, has_tensors, is_fixed, is_recursive
from p2pfl.wire.message import Message

__all__ = ["preload", "quiet_fork"]

_Import = tuple[str, list[str]]  # a module, and the names that are imported from it
_OF_A_MEMBER = ("P2PFL_RANK", "P2PFL_SIZE")
_OF_ANY_GROUP = ("numpy.random", "p2pfl.script.group")
_OF_TORCH = (
    "p2pfl.modules.checksums", "p2pfl.script.stop_checks.watching.followers", "p2pfl.modules.kinds",
    "p2pfl.script.local.optimizers", "p2pfl.modules.personal", "p2pfl.script.stop_checks.watching.probe",
    "p2pfl.modules.tensor_facts", "p2pfl.privacy.record_budget",
    "torch._dynamo",  # any optimizer loads it
)  # fmt: skip


class _OwnCode(Exception):
    """The user's code acts here. It may set a variable that a later import reads, so those are left to the members."""


def preload(most: int | None, further: Sequence[str] = ()) -> int | None:
    """Make so many of the imports of the script in `sys.argv`, and of the `further` modules after them.

    An import spoils this process if it fails, starts a thread, leaves a file or a connection open, or asks which member
    it is for. The result is then the number of the imports before it, and otherwise None.
    """
    asked = _watch_identity()
    open_before = InheritedDescriptors()
    imports = chain(_imports(), ((each, []) for each in further))  # lazy, to see if torch gets loaded
    for number, (module, names) in enumerate(imports):
        if number == most:
            break
        try:
            loaded = import_module(module)
            for name in names:
                if not hasattr(loaded, name):
                    import_module(f"{module}.{name}")
        except BaseException:  # noqa: BLE001 - each member raises it again, in its script
            return number
        if asked or _has_threads() or InheritedDescriptors().has_more_than(open_before):
            return number
    _fill_caches()
    return None


def quiet_fork() -> int:
    """Fork without Python's warning about threads. `preload` allows only those that a fork can do without."""
    with warnings.catch_warnings(action="ignore"):
        return os.fork()


def _imports() -> Iterator[_Import]:
    yield from ((module, []) for module in _OF_ANY_GROUP)
    with suppress(_OwnCode, ImportError, OSError, SyntaxError, ValueError):  # the members raise such errors
        files = module_files(sys.argv[1]) if sys.argv[0] == "-m" else [(Path(sys.argv[0]), "")]
        for file, package in files:
            yield from _leading_imports(file, package, set())
    if "torch" in sys.modules:
        yield from ((module, []) for module in _OF_TORCH)
        if find_spec("tabulate"):
            yield "tabulate", []  # torch._dynamo loads it at each exit


def _fill_caches() -> None:
    """Do once what each member would do at its start."""
    valid_signatures()
    kinds: list[Any] = Message.__subclasses__()
    for kind in kinds:
        kinds += kind.__subclasses__()
        for examine in (check_fields, has_tensors, is_fixed, is_recursive):
            with suppress(MessageError):  # a member that uses the type raises it
                examine(kind)
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(torch.initial_seed())  # it reads the source of all its callers


def _leading_imports(file: Path, package: str, seen: set[str]) -> Iterator[_Import]:
    """The imports of libraries in a file of the user's, and in the own modules that it imports. Raises _OwnCode."""
    for statement in ast.parse(file.read_bytes()).body:
        match statement:
            case ast.Import(aliases):
                for each in aliases:
                    yield from _resolved(each.name, [], seen)
            case ast.ImportFrom(module, aliases, level):
                names = [each.name for each in aliases if each.name != "*"]
                yield from _resolved(resolve_name("." * level + (module or ""), package), names, seen)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() | ast.Expr(ast.Constant()):
                pass
            case ast.Assign([ast.Name()], value) if ast.Call not in map(type, ast.walk(value)):
                pass
            case _:
                raise _OwnCode


def _resolved(module: str, names: list[str], seen: set[str]) -> Iterator[_Import]:
    top, *parts = module.split(".")
    if (spec := find_spec(top)) is None:
        raise _OwnCode
    if not is_users_spec(spec):
        yield module, names
        return
    yield from _of_own_module(spec, top, [[*parts, name] for name in names] or [parts], seen)


def _of_own_module(spec: ModuleSpec, name: str, below: list[list[str]], seen: set[str]) -> Iterator[_Import]:
    """`below`: the paths of what is imported from it. Those that are modules are followed too."""
    folders = list(spec.submodule_search_locations or ())
    if spec.origin and name not in seen:
        seen.add(name)
        yield from _leading_imports(Path(spec.origin), name if folders else name.rpartition(".")[0], seen)
    for part, *rest in filter(None, below):
        if (child := PathFinder.find_spec(part, folders)) is not None:
            yield from _of_own_module(child, f"{name}.{part}", [rest], seen)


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
            words: Iterator[str] = iter(self[:])
            return words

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
