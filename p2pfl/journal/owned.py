"""Creates files and folders that only their owner can read, from the first moment, whatever the umask is.

All data that p2pfl stores about a run uses this module. Files that the user names do not, such as `--html
compare.html`. Windows has no such modes: there, a file gets the permissions of its folder.
"""

import logging
import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Literal

from p2pfl.system.forks import forks_delayed, keep_from_children

__all__ = ["close_to_others", "create_owned", "make_owned_folder", "open_owned", "write_owned"]

log = logging.getLogger("p2pfl.journal")
_FILE, _FOLDER, _OTHERS = 0o600, 0o700, 0o077


def open_owned(path: Path, mode: Literal["wb", "ab"], buffering: int = -1) -> BinaryIO:
    """Open a file for writing, in this process alone. An existing file is first made private. Raises OSError."""
    create_owned(path)
    with forks_delayed():
        file = path.open(mode, buffering)
        keep_from_children(file)
    return file


def write_owned(path: Path, content: bytes) -> None:
    """Write a complete file. Raises OSError."""
    create_owned(path)
    path.write_bytes(content)


def create_owned(path: Path) -> None:
    """Create an empty file, or make an existing one private and keep its content. Raises OSError.

    This function never opens an existing file: closing it would release SQLite's locks of this process.
    """
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _FILE))
    except FileExistsError:
        _close_to_others(path)


def make_owned_folder(path: Path, *, exist_ok: bool = True) -> None:
    """Create a folder and all its missing parents. Raises OSError."""
    if exist_ok and path.is_dir():  # as in each round, which need not look at all parents
        return
    for above in reversed(path.parents):
        if not above.exists():
            above.mkdir(_FOLDER, exist_ok=True)
    path.mkdir(_FOLDER, exist_ok=exist_ok)


def close_to_others(folder: Path) -> None:
    """Make a folder and its files private, since a user who has made or copied them may have left them open.

    The folder comes first, so that nobody else can replace a file by a link meanwhile.
    """
    _close_to_others(folder)
    for path in folder.iterdir():
        if path.is_file() and not path.is_symlink():
            with suppress(FileNotFoundError):  # a tracker opens the folder while the run renames its temporary files
                _close_to_others(path)


def _close_to_others(path: Path) -> None:
    if sys.platform == "win32":
        return
    mode = stat.S_IMODE(path.stat().st_mode)
    if not mode & _OTHERS or not (path.is_file() or path.is_dir()):  # devices such as /dev/full are not changed
        return
    try:
        path.chmod(mode & ~_OTHERS)
    except PermissionError:  # another user owns it, or the file system has no owners
        log.warning(
            "other users can read %s, and this process cannot change that; store the run in a folder that you own", path
        )
