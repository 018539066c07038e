"""Finds a folder that cannot be written, before a node promises anything that it would have to save there."""

import errno
import os
import secrets
from pathlib import Path

from p2pfl.journal.owned import make_owned_folder, write_owned
from p2pfl.journal.sent_files import SENT

__all__ = ["check_writable", "remedy_for"]

_TRIAL_BYTES = 1 << 16  # a few votes and pledges; an empty file still fits on a full disk
_WRITTEN_IN_PLACE = ("kept-", "round-", "journal.sqlite", SENT)  # the beginnings of their names


def check_writable(folder: Path) -> None:
    """Create the folder if it is missing, and try to write into it. Raises OSError.

    Existing files of a run are checked too, since another user may have written them, as after `sudo`.
    """
    make_owned_folder(folder)
    trial = folder / f".trial-{secrets.token_hex(8)}"
    try:
        write_owned(trial, secrets.token_bytes(_TRIAL_BYTES))  # a file system could compress zeros
    finally:
        if trial.exists():
            trial.unlink()
    for path in folder.iterdir():
        if path.name.startswith(_WRITTEN_IN_PLACE) and not os.access(path, os.W_OK):
            raise PermissionError(errno.EACCES, f"no permission for {path.name}", str(path))


def remedy_for(error: OSError) -> str:
    """The advice for a folder that has failed `check_writable`."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "free some space on its disk"
    if error.errno == errno.EROFS:
        return "mount it for writing, or name another folder"
    if error.errno in (errno.EACCES, errno.EPERM):
        return "let this user write to it and its files, or name another folder"
    return "name another folder"
