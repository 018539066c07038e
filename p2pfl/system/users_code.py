"""Tells the user's own code from that of Python, of installed packages and of p2pfl."""

import os
import sysconfig
from functools import cache
from pathlib import Path

__all__ = ["is_users_file"]


@cache  # a simulated script asks whenever it reads a clock
def is_users_file(name: str) -> bool:
    """Whether a file with code belongs to the user."""
    path = _plain(name)  # as text, since each loop asks about thousands of modules, and a Path is slow
    is_installed = "/site-packages/" in path or "/dist-packages/" in path or name.startswith("<frozen")
    return not (is_installed or path.startswith(_folders_of_python_and_p2pfl()))


@cache
def _folders_of_python_and_p2pfl() -> tuple[str, str]:
    return _plain(sysconfig.get_path("stdlib")), _plain(Path(__file__).parents[1])


def _plain(path: str | Path) -> str:
    """A path in one spelling, in which each part lies between two slashes."""
    return f"/{os.path.normcase(os.path.normpath(path)).replace(os.sep, '/')}/"
