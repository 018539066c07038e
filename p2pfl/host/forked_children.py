"""Keeps files of a client from processes that its program forks, such as the workers of a DataLoader.

Such a process may outlive the program for some seconds. With the files, it would hold their locks, and the restarted
program could not continue its run.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from weakref import WeakMethod

__all__ = ["withhold"]

_OPEN_FILES = Path("/proc/self/fd")  # only on Linux; elsewhere, Python's default is not to fork


def withhold(places: Callable[[], Collection[Path]]) -> None:
    """In every process that is forked from now on, replace open files below these places by /dev/null.

    `places`: a method, called in the new process. It has no effect any more once its object is gone.
    """
    method = WeakMethod(places)

    def replace() -> None:
        if (call := method()) is not None:
            _replace(tuple(str(place.resolve()) for place in call()))

    os.register_at_fork(after_in_child=replace)


def _replace(places: tuple[str, ...]) -> None:
    with suppress(OSError):
        nothing = os.open(os.devnull, os.O_RDWR)
        for name in os.listdir(_OPEN_FILES):  # noqa: PTH208 - only the numbers matter
            with suppress(OSError):  # the listing's own descriptor is closed by now
                path = str((_OPEN_FILES / name).readlink())
                if any(path == place or path.startswith(f"{place}/") for place in places):
                    os.dup2(nothing, int(name))  # Python's file objects stay valid
        os.close(nothing)
