"""Writes a file so that it is complete or missing after a crash, and only its owner can read it; locks files."""

import errno
import importlib
import os
import secrets
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from p2pfl.system.forks import is_dropped, keep_from_children

if TYPE_CHECKING:
    from _typeshed import HasFileno

__all__ = ["SKIPS_SYNCS", "lock_file", "locked", "sync", "sync_descriptor", "whole_file"]

SKIPS_SYNCS = ContextVar("skips syncs", default=False)
"""Set in a simulation, whose members share one disk, and need not survive its power failure."""
_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
"""Errors of a file system that lacks a kind of flush, such as a network share. After others, data may be lost."""
_IS_WINDOWS = sys.platform == "win32"
_POLL_SECONDS = 0.002  # about as long as another process holds a lock for one line
_WINDOWS_LOCK_BYTE = 2**31 - 2
"""On Windows, nobody else can read a locked byte. So we lock one that lies far behind the end of the file."""
_WINDOWS_REPLACE_SECONDS = 2.0  # enough for `p2pfl status` or a virus scanner to read a file


@contextmanager
def whole_file(path: Path, *, durable: bool = True, shared: bool = False, replace: bool = True) -> Iterator[Path]:
    """Give an empty file to write to, which becomes `path` at the end of the block. Raises OSError.

    `durable`: the file also survives a power failure. `shared`: other processes may write `path` at the same time.
    Without `replace`, an existing `path` raises FileExistsError.
    """
    part = path.with_name(f".{path.name}.{secrets.token_hex(8) if shared else 'part'}")
    part.unlink(missing_ok=True)  # left by a killed process
    try:
        os.close(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        yield part
        if durable:
            sync(part)
        if replace:
            _replace(part, path)
        elif _IS_WINDOWS:
            part.rename(path)  # never replaces a file there, and needs no hard links
        else:
            _rename_unless_taken(part, path)
    except BaseException:
        part.unlink(missing_ok=True)  # frees space on a full disk
        raise
    if durable:
        sync(path.parent)


def _rename_unless_taken(part: Path, path: Path) -> None:
    try:
        path.hardlink_to(part)  # atomic like a rename, but fails if another process was faster
    except FileExistsError:
        raise
    except OSError:  # FAT and many network shares have no hard links, and each has its own error for that
        with path.with_name(f".{path.name}.lock").open("ab") as turn, locked(turn, wait=True):
            if os.path.lexists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
            part.rename(path)
    else:
        part.unlink()


def _replace(part: Path, path: Path) -> None:
    """Rename a file over another. Windows refuses that while somebody reads the other one."""
    if _IS_WINDOWS:
        deadline = time.monotonic() + _WINDOWS_REPLACE_SECONDS
        while time.monotonic() < deadline:
            with suppress(PermissionError):
                part.replace(path)
                return
            time.sleep(_POLL_SECONDS)
    part.replace(path)


def lock_file(file: HasFileno, kind: Literal["exclusive", "shared", "none"], *, wait: bool = False) -> None:
    """Lock or unlock an open file. A lock of another process raises BlockingIOError.

    `wait`: wait for the lock instead. Forked children get neither the lock nor the file; if one tries to lock it, that
    raises OSError.
    """
    if is_dropped(file):
        if kind == "none":
            return
        raise OSError(errno.EBADF, "it belongs to the process from which this one was forked")
    keep_from_children(file)
    if _IS_WINDOWS:
        _lock_on_windows(file.fileno(), kind, wait=wait)
        return
    import fcntl  # noqa: PLC0415 - Windows has none

    operation = {"exclusive": fcntl.LOCK_EX, "shared": fcntl.LOCK_SH, "none": fcntl.LOCK_UN}[kind]
    fcntl.flock(file, operation if wait else operation | fcntl.LOCK_NB)


@contextmanager
def locked(file: HasFileno, *, wait: bool = False) -> Iterator[None]:
    """Hold the exclusive lock of an open file during the block; see `lock_file`.

    Closing the file would not be enough: a child that was just forked holds it until its first turn on a CPU.
    """
    lock_file(file, "exclusive", wait=wait)
    try:
        yield
    finally:
        if not sys.is_finalizing():  # nothing can be imported then, and the lock ends with the process
            lock_file(file, "none")


def _lock_on_windows(descriptor: int, kind: Literal["exclusive", "shared", "none"], *, wait: bool) -> None:
    """Lock one byte. filelock would take the first, and nobody could then read a locked key or ledger."""
    if kind == "shared":  # these guard only against runs of courses, which are refused on Windows
        return
    msvcrt = importlib.import_module("msvcrt")
    position = os.lseek(descriptor, 0, os.SEEK_CUR)
    os.lseek(descriptor, _WINDOWS_LOCK_BYTE, os.SEEK_SET)
    try:
        if kind == "none":
            msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
            return
        while True:
            with suppress(PermissionError):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
                return
            if not wait:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            time.sleep(_POLL_SECONDS)
    finally:
        os.lseek(descriptor, position, os.SEEK_SET)


def sync(path: Path) -> None:
    """Flush a file or a folder to the disk. A new name survives a power failure only once its folder is flushed."""
    if os.name == "posix" or not path.is_dir():  # other systems cannot open folders
        descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_WRONLY)
        try:
            sync_descriptor(descriptor)
        except OSError as error:
            if not (path.is_dir() and error.errno in _UNSUPPORTED):  # some network shares flush only files
                raise
        finally:
            os.close(descriptor)


def sync_descriptor(descriptor: int) -> None:
    """Flush an open file or folder to the disk, so that it survives a power failure. Raises OSError.

    On macOS, fsync only reaches the cache of the drive. F_FULLFSYNC empties that too, where the file system has it.
    """
    if SKIPS_SYNCS.get():
        return
    if sys.platform == "darwin":
        import fcntl  # noqa: PLC0415 - Windows has none

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)
