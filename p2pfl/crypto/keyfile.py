"""Reads and writes secret files. They are written completely or not at all, and only their owner can read them."""

import os
import stat
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from p2pfl.errors import IdentityError
from p2pfl.system.atomic import locked, whole_file
from p2pfl.system.forks import forks_delayed, keep_from_children
from p2pfl.text import shell_word

__all__ = ["open_to_lock", "read_secret", "try_to_lock", "write_secret"]

MAX_BYTES = 4096
POSIX = os.name == "posix"  # other systems have no permission bits to check


def read_secret(path: Path, what: str) -> bytes:
    """Read a key file. `what` names it in errors: "identity", "network key".

    Raises IdentityError if it is missing, not a file, larger than 4 KiB, or accessible to the group or others. One
    exception: a file of root that only its group may read, and nobody may write, is accepted, because Kubernetes mounts
    secrets like that.
    """
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())  # of the open file, so that the same file is checked and read
            if not stat.S_ISREG(status.st_mode):
                raise IdentityError(f"{what}: {path} is not a file", remedy="give the path of a key file")
            mounted = status.st_uid == 0 and not status.st_mode & 0o337
            if POSIX and status.st_mode & 0o077 and not mounted:
                raise IdentityError(f"{what}: {path} is accessible to other users", remedy=_way_to_protect(path))
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise IdentityError(
            f"{what}: {path} cannot be read ({error.strerror})", remedy="check the path and its owner"
        ) from error
    if len(data) > MAX_BYTES:
        raise IdentityError(f"{what}: {path} is too large for a key file", remedy="check the path")
    return data


def _way_to_protect(path: Path) -> str:
    """The advice for a key file that others can open. In WSL's Windows folders, chmod changes nothing."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=path.resolve().parent) as probe:
        if os.fstat(probe.fileno()).st_mode & 0o077:  # although it was created with mode 0600
            return (
                "its file system has no private files, so work in another folder, "
                "such as one in your home folder (in WSL, not below /mnt)"
            )
    return f"run chmod 600 {shell_word(path)}"


def open_to_lock(path: Path) -> BinaryIO:
    """Open a file in order to lock it. Network file systems lock only files that are open for writing."""
    file: BinaryIO
    with forks_delayed():
        try:
            file = path.open("r+b")
        except OSError:  # a read-only file system, where opening for reading is enough
            file = path.open("rb")
        keep_from_children(file)
    return file


def try_to_lock(file: Path, held: ExitStack) -> bool:
    """Lock a file until `held` is closed. Returns False if another process has locked it.

    Forked children do not get the lock.
    """
    with ExitStack() as opened:
        handle = open_to_lock(file)
        opened.callback(_close, handle)
        try:
            opened.enter_context(locked(handle))
        except BlockingIOError:
            return False
        held.enter_context(opened.pop_all())
    return True


def _close(file: BinaryIO) -> None:
    with forks_delayed():  # Python forgets the descriptor before the system has closed it
        file.close()


def write_secret(path: Path, data: bytes, what: str, *, replace: bool = False) -> None:
    """Write `data` to `path` with mode 0600. A crash leaves either the complete file or none.

    Creates the folder with mode 0700. Raises IdentityError, also if the file exists and `replace` is not set.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with whole_file(path, shared=True, replace=replace) as part:
            part.write_bytes(data)
    except OSError as error:
        if isinstance(error, FileExistsError) and os.path.lexists(path):
            raise IdentityError(f"{what}: {path} exists already; move it away first, or choose another path") from error
        raise IdentityError(
            f"{what}: {path} cannot be written ({error.strerror})", remedy="choose another path"
        ) from error
