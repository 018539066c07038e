"""Imports the user's own code, which a course file names by import path."""

import ast
import hashlib
import importlib
import importlib.util
import multiprocessing
import os
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, wraps
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from p2pfl.errors import ConfigError, require
from p2pfl.system.declarations import signature_of
from p2pfl.system.frames import lines_of
from p2pfl.system.users_code import is_users_file

__all__ = [
    "USER_MODULE",
    "ended_by",
    "failure",
    "failure_of",
    "forget_loaded",
    "load_callable",
    "load_file",
    "load_instance",
    "load_object",
    "loaded_once",
    "name_object",
    "named_files",
    "names_object",
    "source_hash",
    "taken",
]  # fmt: skip

USER_MODULE = "p2pfl_user_"
"""The beginning of the names of modules that were loaded from a user's file."""

_NAMED = "_p2pfl_named_files"  # of a top-level module: the files through which it was loaded
_SOURCE = "_p2pfl_source"  # of a module in a package: the text that it was run with
_PARSERS = frozenset({"absl", "argparse", "click", "docopt", "fire", "hydra", "optparse", "typer", "tyro"})
_IN_PYTHON = "<python>"  # in place of a module, for the objects of `name_object`
_objects: ContextVar[dict[str, object]] = ContextVar("objects")
_loaded: dict[tuple[object, str], Any] = {}  # the results of `loaded_once`, by loader and import path
_imported: dict[str, tuple[str, str]] = {}  # the user's modules that import paths have brought in: file and hash


def failure(error: Exception, file: str) -> str:
    """Describes an error in the user's file, with the line where it happened."""
    lines = [line.number for line in lines_of(error) if line.file == file]
    where = f" at {file}, line {lines[-1]}" if lines else ""  # the message of a SyntaxError has the line
    return f"{type(error).__name__}{where}: {error}"


def failure_of(error: Exception) -> str:
    """Describes an error that code of the user raised, with the last line of the user's file."""
    ours = str(Path(__file__).parents[1])
    files = [line.file for line in lines_of(error)]
    return failure(error, next((file for file in files if not file.startswith(ours)), ""))


def load_callable(field: str, path: str) -> Callable[..., Any]:
    """The function or class that `package.module:name` or `./file.py:name` names. Importing runs the user's module.

    Raises ConfigError if there is no such file, module or name, if the import fails, or if the object is not callable.
    """
    module, name = _load(field, path)
    found = getattr(module, name, None)
    if not callable(found):
        where = path.rpartition(":")[0]
        raise ConfigError(
            f"{field} {path!r}: {where} has no class or function {name!r}; check the part after the colon"
        )
    return found  # type: ignore[no-any-return]  # the type of an object in a user's module is not known


def load_object(field: str, path: str) -> object:
    """The object that an import path names; None if its module has none. Raises ConfigError if the import fails."""
    module, name = _load(field, path)
    return getattr(module, name, None)


def loaded_once[KindT](load: Callable[[str], KindT]) -> Callable[[str], KindT]:
    """Remember what `load` gives for an import path until `forget_loaded`, so that a run does not change its code."""

    @wraps(load)
    def remembered(path: str) -> KindT:
        if names_object(path):  # the same path names another object in another context
            return load(path)
        found: KindT | None = _loaded.get((load, path))
        if found is None:
            found = _loaded[load, path] = load(path)
        return found

    return remembered


def forget_loaded() -> None:
    """Read the user's files again when they are next needed. Call this before a run, since they may have been edited.

    Modules that the program has imported itself stay as they are, until it reloads them.
    """
    _loaded.clear()
    if all(source_hash(file) == digest for file, digest in _imported.values()):
        return
    # All go, because the others may hold objects of the edited one.
    for name, (file, _) in _imported.items():
        sys.modules.pop(name, None)
        package, _, last = name.rpartition(".")
        with suppress(KeyError):  # `from package import module` looks there first
            del vars(sys.modules[package])[last]
        with suppress(OSError):  # Python misses an edit that keeps the size of a file and the second of its date
            Path(importlib.util.cache_from_source(file)).unlink()
    _imported.clear()
    _executed.cache_clear()


def load_instance[KindT](field: str, path: str, kind: type[KindT]) -> KindT:
    """The object of the class `kind` that an import path names. Raises ConfigError, as `load_callable` does."""
    module, name = _load(field, path)
    found = getattr(module, name, None)
    if isinstance(found, kind):
        return found
    near = [each for each, value in vars(module).items() if isinstance(value, kind)]
    hint = f"the file has {', '.join(near)}" if near else f"define it as an object of the class {kind.__name__}"
    what = f"there is no {name!r}" if found is None else f"{name!r} is no {kind.__name__}"
    raise ConfigError(f"{field} {path!r}: {what}; {hint}")


def source_hash(module: str) -> str:
    """The hash of a user's module, which is named as in an import path; empty if it has no source file.

    Line endings do not count, because they differ between systems.
    """
    file: str | None = module
    if not module.endswith(".py"):
        with suppress(ImportError, ValueError):
            spec = importlib.util.find_spec(module)
            file = None if spec is None else spec.origin
    try:
        source = Path(file or "").read_bytes()
    except OSError:  # it is built in, for example
        return ""
    return hashlib.blake2b(source.replace(b"\r\n", b"\n"), digest_size=16).hexdigest()


def names_object(path: str) -> bool:
    """Whether `name_object` has made this path."""
    return path.rpartition(":")[0] == _IN_PYTHON


def name_object(name: str, thing: object) -> str:
    """An import path for an object of this program. It holds only in the current `contextvars` context.

    Call this in a context of its own, in which no node has real peers. Their courses then cannot reach the object.
    """
    known, name = _objects.get({}), name.replace(":", "_")
    while known.get(name, thing) is not thing:
        name += "_"
    _objects.set(known | {name: thing})
    return f"{_IN_PYTHON}:{name}"


def _load(field: str, path: str) -> tuple[ModuleType, str]:
    """The module of an import path, and the name after the colon."""
    where, _, name = path.rpartition(":")
    if where == _IN_PYTHON:
        unknown = f"{field} {path!r} was an object of another process; put it in a file, and name it as ./file.py:name"
        require(name in _objects.get({}), unknown)
        vars(module := ModuleType(where)).update(_objects.get({}))
        return module, name
    before = set(sys.modules)
    try:
        return load_file(field, Path(where)) if where.endswith(".py") else _load_module(field, where), name
    finally:  # the helpers of a file that fails stay imported, too
        for new in set(sys.modules) - before:
            file = getattr(sys.modules.get(new), "__dict__", {}).get("__file__") or ""
            if file.endswith(".py") and Path(file).is_absolute() and is_users_file(file):
                _imported[new] = file, source_hash(file)


def taken(what: str, function: Callable[..., Any], offered: Collection[str]) -> tuple[str, ...]:
    """The names in `offered` that a function of the user has parameters for.

    Raises ConfigError if the function needs any other parameter. Its message starts with `what`.
    """
    try:
        parameters = signature_of(function).parameters.values()
    except ValueError as error:
        raise ConfigError(f"{what} is a built-in; it must be a function written in Python") from error
    for parameter in parameters:
        known = parameter.name in offered and parameter.kind is not parameter.POSITIONAL_ONLY
        if not known and parameter.default is parameter.empty:
            raise ConfigError(f"{what} needs the parameter {str(parameter)!r}; it can only have {', '.join(offered)}")
    return tuple(parameter.name for parameter in parameters if parameter.name in offered)


def _load_module(field: str, dotted: str) -> ModuleType:
    try:
        return importlib.import_module(dotted)
    except (ImportError, ValueError) as error:
        raise ConfigError(
            f"{field}: module {dotted!r} cannot be imported ({error}); install it, or give its file as ./file.py:Name"
        ) from error
    except SystemExit as error:
        raise ended_by(f"{field}: importing {dotted}", error) from None


def load_file(field: str, path: Path) -> ModuleType:
    """The module of a user's file, which the setting `field` names. Raises ConfigError."""
    if not path.is_file():
        raise ConfigError(f"{field}: there is no file {path}; the path is relative to {Path.cwd()}")
    file = str(path.absolute())
    try:
        return _executed(file, path.read_bytes())
    except Exception as error:
        raise ConfigError(f"{field}: {path} cannot be imported: {failure(error, file)}") from error
    except SystemExit as error:
        raise ended_by(f"{field}: importing {path}", error) from None


def ended_by(action: str, error: SystemExit) -> ConfigError:
    """The error for code of the user that tries to end the process. `action` begins its sentence."""
    stack = lines_of(error)
    packages = [line.module.partition(".")[0] for line in stack]
    parser = next((at for at, package in enumerate(packages) if package in _PARSERS), None)
    line = stack[-1 if parser is None else parser - 1]
    cause = "ends the program" if parser is None else "parses the command line, which has the options of p2pfl,"
    return ConfigError(
        f"{action} {cause} at {line.file}, line {line.number}; move that under "
        '`if __name__ == "__main__":`, or move the code that the course names to a file of its own'
    )


def named_files(modules: Iterable[ModuleType]) -> list[str]:
    """The files that another process must give to `load_file`, so that it has these modules under the same names."""
    tops = (sys.modules.get(module.__name__.partition(".")[0]) for module in modules)
    return sorted({file for top in tops for file in getattr(top, _NAMED, ())})


@lru_cache(maxsize=64)
def _executed(file: str, source: bytes) -> ModuleType:
    """Run a user's file. It runs once, until its `source` changes, so that all parts in it belong to one module.

    As in a program of the user's own, it can import the modules beside it. Those that are installed come first. A file
    with relative imports is loaded as a part of its package.
    """
    path = Path(os.path.normpath(file))
    _search(Path(file).parent)
    imports = (each for each in ast.walk(ast.parse(source, file)) if isinstance(each, ast.ImportFrom))
    levels = max((each.level for each in imports), default=0)
    if not levels:
        module = _run(_name_for(Path(file)), Path(file))
    else:
        package = _package_of(path.parent, levels)
        # importing the package may have run the file
        name = package if path.stem == "__init__" else f"{package}.{path.stem.replace('.', '_')}"
        if getattr(sys.modules.get(name), _SOURCE, source) != source or name not in sys.modules:
            _run(name, path)
        module = sys.modules[name]
        setattr(module, _SOURCE, source)
    vars(sys.modules[module.__name__.partition(".")[0]]).setdefault(_NAMED, set()).add(file)
    # Each new process copies this private table, and unpickles it before the arguments that may need the module.
    vars(multiprocessing.current_process())["_config"].setdefault(_NAMED, _ParentsFiles())
    return module


class _ParentsFiles(Loader):
    """Lets a child process that is no fork, such as a loader's worker, import the files that its parent has loaded.

    Pickle names a class by its module, and the name of such a module is on no path. Only the parent says which file
    a name means, and the child runs a file only when it needs it.
    """

    _files: Mapping[str, list[str]] = {}  # of the parent, by the name of their top-level module

    def __getstate__(self) -> dict[str, list[str]]:
        loaded = {name: module for name, module in sys.modules.copy().items() if name.startswith(USER_MODULE)}
        return {**self._files, **{name: named_files([module]) for name, module in loaded.items() if "." not in name}}

    def __setstate__(self, files: dict[str, list[str]]) -> None:
        self._files = files
        sys.meta_path.append(self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if self._files.get(name) else None

    def exec_module(self, module: ModuleType) -> None:
        del sys.modules[module.__name__]  # `load_file` puts the real one there, which the import then returns
        for file in self._files[module.__name__]:
            load_file("a worker process", Path(file))


def _package_of(folder: Path, levels: int) -> str:
    """Import the package of a folder, and return its name. `levels`: the most dots in a relative import from there."""
    top = folder.parents[min(levels - 2, len(folder.parents) - 1)] if levels > 1 else folder
    while (top.parent / "__init__.py").is_file() and top.parent != top:
        top = top.parent
    first, name = top / "__init__.py", _name_for(top)
    if first.is_file():
        _search(top.parent)  # the package may also import itself by name
        with suppress(ImportError, ValueError):
            found = importlib.util.find_spec(top.name) if top.name.isidentifier() else None
            name = top.name if found is not None and found.origin and first.samefile(found.origin) else name
    if name != top.name and name not in sys.modules:
        if first.is_file():
            _run(name, first)
        else:
            sys.modules[name] = importlib.util.module_from_spec(ModuleSpec(name, None, is_package=True))
            sys.modules[name].__path__.append(str(top))
    return importlib.import_module(".".join((name, *folder.relative_to(top).parts))).__name__


def _search(folder: Path) -> None:
    if str(folder) not in sys.path:
        sys.path.append(str(folder))


def _name_for(path: Path) -> str:
    stem = path.stem.replace(".", "_")
    return f"{USER_MODULE}{stem}_{hashlib.blake2b(str(path).encode(), digest_size=4).hexdigest()}"


def _run(name: str, path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None, "the name ends in .py"
    assert spec.loader is not None, "a file has a loader"
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses in the file look up their own module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module
