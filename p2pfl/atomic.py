"""Writes a file so that it is complete or missing after a crash, and only its owner can read it; locks files."""

from __future__ import annotations

import errno
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from p2pfl.errors import require_posix

if TYPE_CHECKING:
    from _typeshed import HasFileno

__all__ = ["lock_file", "sync", "sync_descriptor", "whole_file"]

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
"""Errors of a file system that lacks a kind of flush, such as a network share. After others, data may be lost."""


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
            part.replace(path)
        else:
            path.hardlink_to(part)  # atomic like a rename, but fails if another process was faster
            part.unlink()
    except BaseException:
        part.unlink(missing_ok=True)  # frees space on a full disk
        raise
    if durable:
        sync(path.parent)


def lock_file(file: HasFileno, kind: Literal["exclusive", "shared", "none"], *, wait: bool = False) -> None:
    """Lock or unlock an open file, by flock as all releases do. A lock of another process raises BlockingIOError.

    `wait`: wait for an exclusive lock instead. A system without flock refuses an exclusive lock by a UserError, so
    nothing stands against a shared one there.
    """
    if kind == "shared":
        with suppress(ImportError):
            import fcntl  # noqa: PLC0415 - Windows has none; filelock has no shared flock

            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return
    require_posix("a run")
    import filelock  # noqa: PLC0415 - most commands lock nothing

    if kind == "none":
        filelock.unlock_descriptor(file.fileno())
    elif not filelock.lock_descriptor(file.fileno(), blocking=wait, poll_interval=0.002):
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))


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
    if sys.platform == "darwin":
        import fcntl  # noqa: PLC0415 - Windows has none

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)
