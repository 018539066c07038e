"""Locks and whole files under the rules of Windows, which are imitated here. end_to_end/windows.py uses Wine."""

import errno
import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.system import atomic


class Msvcrt:
    """Locks the bytes at the position of a descriptor."""

    LK_UNLCK, LK_NBLCK = 0, 2

    def __init__(self) -> None:
        self.locked: set[tuple[int, int]] = set()

    def locking(self, descriptor: int, mode: int, size: int) -> None:
        byte = os.fstat(descriptor).st_ino, os.lseek(descriptor, 0, os.SEEK_CUR)
        if (byte in self.locked) == (mode == self.LK_NBLCK):
            raise PermissionError(errno.EACCES, "Permission denied")
        self.locked ^= {byte}


@pytest.fixture(autouse=True)
def msvcrt(monkeypatch: pytest.MonkeyPatch) -> Msvcrt:
    imitation = Msvcrt()
    monkeypatch.setattr(atomic, "_IS_WINDOWS", True)
    monkeypatch.setitem(sys.modules, "msvcrt", imitation)
    monkeypatch.setitem(sys.modules, "fcntl", None)
    return imitation


def test_a_lock_excludes_others_until_it_is_released(tmp_path: Path) -> None:
    key = tmp_path / "identity.key"
    key.touch()
    for _ in range(2):
        with ExitStack() as held:
            assert try_to_lock(key, held)
            assert not try_to_lock(key, held)


def test_a_lock_leaves_the_content_readable_and_the_position_as_it_was(tmp_path: Path, msvcrt: Msvcrt) -> None:
    with (tmp_path / "lines").open("w+b", buffering=0) as file:
        file.write(b"one")
        with atomic.locked(file):
            ((_, byte),) = msvcrt.locked
            assert byte > 10**9
            assert file.tell() == 3


def test_a_file_is_replaced_once_its_reader_has_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace, refusals = Path.replace, [PermissionError()] * 3

    def unless_it_is_read(part: Path, path: Path) -> Path:
        if refusals:
            raise refusals.pop()
        return replace(part, path)

    monkeypatch.setattr(Path, "replace", unless_it_is_read)
    with atomic.whole_file(tmp_path / "status") as part:
        part.write_bytes(b"new")
    assert (tmp_path / "status").read_bytes() == b"new"

    refusals += [PermissionError()] * 10**6
    monkeypatch.setattr(atomic, "_WINDOWS_REPLACE_SECONDS", 0.01)
    with pytest.raises(PermissionError), atomic.whole_file(tmp_path / "status"):
        pass
