"""Stops `make` with one sentence on a host for which the torch of constraints.txt does not exist.

It runs before anything is installed, and also under the Python 3.9 that comes with macOS.
"""

from __future__ import annotations  # noqa: TID251 - for Python 3.9

import platform
import sys


def obstacle(python: str, system: str, processor: str, version: str) -> str | None:
    """The reason why p2pfl cannot be installed, and what to do. `version`: that of macOS, or of glibc on Linux."""
    if _numbers(python) < (3, 14):
        return f"p2pfl needs Python 3.14 or newer, not {python}; name another one, as in make demo PYTHON=python3.15"
    if system == "Darwin" and processor != "arm64":
        return (
            "torch 2.16.0 does not exist for Intel Macs; use Linux, for example in a container, "
            "or on Apple silicon a Python that is built for arm64"
        )
    if system == "Darwin" and _numbers(version) < (14,):
        return f"torch 2.16.0 needs macOS 14 or newer, not {version}; update macOS, or use Linux in a container"
    if system == "Linux" and _numbers(version) < (2, 28):
        return f"torch 2.16.0 needs glibc 2.28 or newer, and this host has {version or 'none'}; use a recent Debian"
    return None


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".")[:2] if part.isdigit())


if __name__ == "__main__":
    libc, libc_version = platform.libc_ver()
    found = platform.mac_ver()[0] or (libc_version if libc == "glibc" else "")
    sys.exit(obstacle(platform.python_version(), platform.system(), platform.machine(), found))
