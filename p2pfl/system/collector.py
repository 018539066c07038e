"""Finds objects through Python's garbage collector, and spares a script the collector's needless work."""

import atexit
import gc
import io
import os
import sys
from functools import partial
from itertools import chain, compress, starmap
from typing import Any

from p2pfl.system.forks import abandon
from p2pfl.system.users_code import is_users_file

__all__ = ["collect_less", "instances_of"]

_FULL_COLLECTION_PAUSE = 100  # in collections of the middle generation; loading torch and p2pfl takes about 80
# The objects of these packages save nothing when they are collected. Files are checked one by one.
_NOTHING_TO_SAVE = (
    "_asyncio.", "_io.", "aiohttp.", "asyncio.", "builtins.", "contextlib.", "logging.", "multiprocessing.process.",
    "multiprocessing.resource_tracker.", "p2pfl.", "selectors.", "socket.", "torch._logging.", "uvloop.",
)  # fmt: skip


def instances_of(base: type) -> list[Any]:
    """All instances of a class and its subclasses, also garbage, but none that `gc.freeze` has hidden.

    The search runs no Python code, so no other thread runs while it holds all objects. A thread that is filling a
    tuple would fail, since that must have no second reference.
    """
    objects: list[Any] = []
    # These three steps are lazy. The last line runs them in one call, and drops the None of the first and of the third.
    filling = map(objects.extend, starmap(gc.get_objects, [()]))
    choosing = compress(objects, map(partial(type.__subclasscheck__, base), map(type, objects)))
    emptying = starmap(objects.clear, [()])
    return list(chain(filling, choosing, emptying))[1:-1]


def collect_less() -> None:
    """Let this process skip the full collections that would find only libraries: while those load, and at its exit."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, max(old, _FULL_COLLECTION_PAUSE))
    atexit.register(_leave_libraries_whole)


def _leave_libraries_whole() -> None:
    """Python takes about a second to take torch apart. That is needed only if a finalizer may still save data."""
    objects = gc.get_objects()
    try:
        kinds = set(map(type, objects))
    except TypeError:  # a metaclass has made its classes unhashable
        return
    files = [each for each in objects if type(each) is io.FileIO]
    if any(map(_may_save, kinds)) or any(each.closefd and not each.closed for each in files):
        return
    # Python empties the modules that outlive its collection, so their native objects and generators are still closed.
    abandon([module for name, module in list(sys.modules.items()) if name == "__main__" or _is_users(module)])
    vars(sys)["p2pfl_mute"] = _Mute()  # Python empties `sys` last, so all of its own messages come before


class _Mute:
    """Sends stderr to /dev/null when it is deleted.

    After Python has ended, libraries that are built with nanobind would list each object that we have left as a leak.
    One of them is Triton, which comes with torch for CUDA.
    """

    def __init__(self) -> None:
        self._mute = partial(os.dup2, os.open(os.devnull, os.O_WRONLY), 2)  # `os` will have been emptied by then

    def __del__(self) -> None:
        self._mute()


def _may_save(kind: type) -> bool:
    has_an_end = any("__del__" in vars(base) or "close" in vars(base) for base in kind.__mro__)
    return has_an_end and not f"{kind.__module__}.".startswith(_NOTHING_TO_SAVE)


def _is_users(module: object) -> bool:
    file = getattr(module, "__dict__", {}).get("__file__")  # a lazy module would load itself for any attribute
    return isinstance(file, str) and is_users_file(file)
