"""Finds the script of a command, which is a file or, after -m, a module."""

import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from p2pfl.errors import ConfigError, require

__all__ = ["module_files", "python_words"]


def python_words(script: Path, *, is_module: bool) -> list[str]:
    """The arguments with which Python runs a script. Raises ConfigError if there is none."""
    if is_module:
        module_files(str(script))
        return ["-m", str(script)]
    require(script.is_file(), f"there is no script {script}; give the path of a Python file, or -m and a module")
    return [str(script)]


def module_files(name: str) -> list[tuple[Path, str]]:
    """The files that `python -m` runs, in order, each with its package. None of them runs here. Raises ConfigError."""
    missing = (
        f"-m: there is no module {name}; write one such as package.train, and start in the folder with that package"
    )
    top, *parts = name.split(".")
    require(all((top, *parts)) and top != "__main__", missing)
    sys.path.insert(0, str(Path.cwd()))  # as `python -m` does
    try:
        spec = find_spec(top)
        folders = list(spec.submodule_search_locations or ()) if spec else []
    finally:
        del sys.path[0]
    files: list[tuple[Path, str]] = []
    package = ""
    for below in (*parts, "__main__", ""):
        if spec is None:
            break
        if spec.submodule_search_locations is None:
            require(below in ("__main__", "") and spec.has_location, missing)
            return [*files, (Path(str(spec.origin)), package)]
        package = f"{package}.{spec.name}".lstrip(".")
        if spec.has_location:  # a namespace package has no file
            files.append((Path(str(spec.origin)), package))
        spec = PathFinder.find_spec(below, folders)
        folders = [str(Path(folder, below)) for folder in folders]
    raise ConfigError(missing)
