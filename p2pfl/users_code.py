"""Tells the user's own code from that of Python, of installed packages and of p2pfl."""

from __future__ import annotations

import sysconfig
from functools import cache
from pathlib import Path

__all__ = ["is_users_file"]

_PACKAGE = Path(__file__).parent


@cache  # a simulated script asks whenever it reads a clock
def is_users_file(name: str) -> bool:
    """Whether a file with code belongs to the user."""
    path = Path(name)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts) or name.startswith("<frozen")
    return not (is_installed or path.is_relative_to(sysconfig.get_path("stdlib")) or path.is_relative_to(_PACKAGE))
