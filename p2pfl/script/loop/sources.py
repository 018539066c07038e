"""The code and the arguments with which this process was started."""

import hashlib
import sys
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from p2pfl.system.users_code import is_users_file

__all__ = ["SourceFile", "own_arguments", "own_sources", "source_at"]

_OF_SETTINGS = (".yaml", ".yml", ".toml", ".ini")  # not .json, which is as often a file that the script writes


class SourceFile(NamedTuple):
    """A file with code or settings."""

    path: str
    digest: str

    def is_edit_of(self, former: SourceFile, number: int, former_number: int) -> bool:
        """Whether this file is the former one, except that it has `number` in one place or all that had the other."""
        content = Path(self.path).read_bytes()
        new, old = b"%d" % number, b"%d" % former_number
        parts = content.split(new)
        in_one_place = (new.join(parts[:at]) + old + new.join(parts[at:]) for at in range(1, len(parts)))
        return former.digest == _digest(old.join(parts)) or former.digest in map(_digest, in_one_place)


def own_arguments() -> list[str]:
    """The script's arguments. Those of a program such as uvicorn or Jupyter say nothing about a training."""
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    return sys.argv[1:] if file and is_users_file(file) else []


def own_sources() -> dict[str, SourceFile]:
    """The user's modules that are imported so far, and the settings files among the arguments, by name.

    A job covers a whole folder instead. Here, that would let an edit of any other script bar a finished run.
    """
    return {name: source for name, path in _own_files() if (source := source_at(path)) is not None}


def _own_files() -> Iterator[tuple[str, str]]:
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")  # an attribute could make a lazy module load
        # multiprocessing lists the script a second time, under another name
        if isinstance(file, str) and file.endswith(".py") and name != "__mp_main__" and is_users_file(file):
            yield name, file
    for argument in own_arguments():
        if argument.endswith(_OF_SETTINGS):
            yield argument, argument.rpartition("=")[2]


def source_at(path: str) -> SourceFile | None:
    """The file as it is now; None if it cannot be read."""
    try:
        status = Path(path).stat()
        return _source(path, (status.st_mtime_ns, status.st_size))
    except OSError:
        return None


@lru_cache(maxsize=10_000)  # a script may enter a group for each of many folds
def _source(path: str, stamp: tuple[int, int]) -> SourceFile:
    return SourceFile(path, _digest(Path(path).read_bytes()))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
