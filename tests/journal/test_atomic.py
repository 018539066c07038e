"""Flushing reaches the disk on macOS too, and all of p2pfl flushes in this one way."""

import errno
import fcntl
import os
import re
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pfl.journal.ledger import Ledger
from p2pfl.system import atomic

FULL = 51  # F_FULLFSYNC of macOS


def pretend_macos(monkeypatch: pytest.MonkeyPatch, error: int = 0) -> list[str]:
    """Note the calls that flush. `error`: the errno of F_FULLFSYNC."""
    calls: list[str] = []

    def control(descriptor: int, command: int) -> None:
        assert command == FULL
        calls.append("full")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(atomic, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("plain"))
    return calls


@pytest.mark.parametrize(("error", "each"), [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"])])
def test_macos_flushes_file_and_folder_as_far_as_the_file_system_can(
    error: int, each: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = pretend_macos(monkeypatch, error)
    with atomic.whole_file(tmp_path / "a") as part:
        part.write_bytes(b"content")
    assert calls == 2 * each


def test_a_failing_drive_is_not_hidden_by_a_weaker_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = pretend_macos(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)), atomic.whole_file(tmp_path / "a"):
        pass
    assert (calls, list(tmp_path.iterdir())) == (["full"], [])


@pytest.mark.parametrize(
    ("name", "error", "fails"), [(".", errno.EINVAL, False), (".", errno.EIO, True), ("file", errno.EINVAL, True)]
)
def test_a_file_system_need_not_flush_folders(
    name: str, error: int, fails: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    flush = Mock(side_effect=OSError(error, "not flushed"))
    monkeypatch.setattr(atomic, "sync_descriptor", flush)
    with pytest.raises(OSError, match="not flushed") if fails else nullcontext():
        atomic.sync(tmp_path / name)
    flush.assert_called_once()


def test_the_journal_asks_sqlite_for_the_full_flush(tmp_path: Path) -> None:
    with closing(Ledger(tmp_path)._connect()) as database:
        assert database.execute("pragma fullfsync").fetchone() == (1,)


@pytest.mark.slow
def test_no_other_module_flushes_or_opens_a_database_by_itself() -> None:
    package = Path(atomic.__file__).parents[1]
    texts = {path.relative_to(package).as_posix(): path.read_text("utf-8") for path in package.rglob("*.py")}
    flushing = [name for name, text in texts.items() if re.search(r"\b(f(data)?sync|O_D?SYNC)\b", text)]
    assert flushing == ["system/atomic.py"]
    assert [name for name, text in texts.items() if "sqlite3.connect" in text] == ["journal/ledger.py"]


@pytest.mark.parametrize("ours", ["exclusive", "shared"])
@pytest.mark.parametrize("theirs", [fcntl.LOCK_EX, fcntl.LOCK_SH])
def test_locks_exclude_those_of_other_programs_which_call_flock(ours: str, theirs: int, tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text("kept")
    excluded = nullcontext if (ours, theirs) == ("shared", fcntl.LOCK_SH) else lambda: pytest.raises(BlockingIOError)
    with path.open("rb") as mine, path.open("rb") as other:
        atomic.lock_file(mine, ours)
        with excluded():
            fcntl.flock(other, theirs | fcntl.LOCK_NB)
        atomic.lock_file(mine, "none")
        fcntl.flock(other, theirs | fcntl.LOCK_NB)
        with excluded():
            atomic.lock_file(mine, ours)
    assert [(each.name, each.read_text()) for each in tmp_path.iterdir()] == [("log", "kept")]
