import asyncio
import errno
import os
import threading
from pathlib import Path

import pytest

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder, is_unfinished
from tests.journal.kit import check_disk


def listing(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


async def test_a_folder_is_a_disk(tmp_path: Path) -> None:
    await check_disk(Folder(tmp_path))


async def test_what_cannot_be_synced_leaves_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = Folder(tmp_path)
    await disk.write("a", b"old")

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        with pytest.raises(JournalError, match="a cannot be written: No space left"):
            await disk.write("a", b"new")
    assert disk.read("a") == b"old"
    assert listing(tmp_path) == ["a"]  # nothing half-written takes up room


async def test_file_and_folder_are_synced_before_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    real = os.fsync

    def noted(descriptor: int) -> None:
        synced.append(Path(f"/proc/self/fd/{descriptor}").readlink().name)
        real(descriptor)

    monkeypatch.setattr(os, "fsync", noted)
    await Folder(tmp_path).write("a", b"content")
    assert synced == [".a.part", tmp_path.name]


async def test_a_file_that_cannot_be_read_is_told(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    with pytest.raises(JournalError, match="cannot be read"):
        Folder(tmp_path).read("a")


def test_a_write_waits_for_the_thread_of_a_cancelled_one(tmp_path, monkeypatch):
    folder, begun, overtaken, steps = Folder(tmp_path), threading.Event(), threading.Event(), []

    def store(name, content):
        if content == b"old":
            begun.set()
            overtaken.wait(0.2)
        steps.append(content)
        overtaken.set()

    async def write_twice():
        first = asyncio.create_task(folder.write("a", b"old"))
        await asyncio.to_thread(begun.wait)
        first.cancel()
        await folder.write("a", b"new")

    monkeypatch.setattr(folder, "store", store)
    asyncio.run(write_twice())
    assert steps == [b"old", b"new"]


async def test_an_overwritten_file_is_synced_once_and_only_when_it_is_whole(tmp_path, monkeypatch):
    folder, synced = Folder(tmp_path), []
    await folder.write("a", b"the old and longer content")
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(folder.read("a")))
    await folder.overwrite("a", b"the new ", b"content")
    await folder.overwrite("a", b"a lazy one", durable=False)
    assert synced == [b"the new content"]


async def test_a_file_that_is_overwritten_in_part_is_known_as_unfinished(tmp_path):
    folder = Folder(tmp_path)
    await folder.write("a", b"the old and longer content")
    with pytest.raises(TypeError):
        await folder.overwrite("a", b"the new content", None)
    assert is_unfinished(folder.read("a"))


async def test_a_backup_by_hard_links_is_not_overwritten(tmp_path):
    folder = Folder(tmp_path)
    await folder.write("a", b"old")
    (tmp_path / "backup").hardlink_to(tmp_path / "a")
    await folder.overwrite("a", b"new")
    assert (folder.read("a"), folder.read("backup")) == (b"new", b"old")
