"""Large arrays are written past the page cache."""

import errno
import os

import numpy as np
import pytest
import safetensors.numpy

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder, is_unfinished
from p2pfl.journal.state import array_file, dump, parse

fcntl = pytest.importorskip("fcntl")
pytestmark = pytest.mark.skipif(not hasattr(os, "O_DIRECT"), reason="this system has no direct writes")
WEIGHTS = np.arange(1_100_001, dtype=np.float32)
PAGE = 4096


class StrictDisk:
    """A file system that checks direct writes as ext4 does. tmpfs checks nothing, or refuses them all."""

    def __init__(self, monkeypatch):
        self.direct_bytes = 0
        self.fails_with = None  # after the first megabyte
        self.flags = 0
        self._pwrite = os.pwrite
        monkeypatch.setattr(fcntl, "fcntl", self.fcntl)
        monkeypatch.setattr(os, "pwrite", self.pwrite)

    def fcntl(self, file, command, flags=None):
        if command == fcntl.F_SETFL:
            self.flags = flags
        return self.flags

    def pwrite(self, descriptor, pages, offset):
        if not pages:
            return 0
        assert self.flags & os.O_DIRECT
        assert (np.frombuffer(pages, np.uint8).ctypes.data % PAGE, len(pages) % PAGE, offset % PAGE) == (0, 0, 0)
        if self.fails_with and self.direct_bytes:
            raise OSError(self.fails_with, os.strerror(self.fails_with))
        count = self._pwrite(descriptor, pages[: 2**20], offset)
        self.direct_bytes += count
        return count


@pytest.fixture
def strict(monkeypatch):
    return StrictDisk(monkeypatch)


def assert_stored(folder, state):
    for found in (safetensors.numpy.load_file(folder.path / "a"), parse(folder.read("a"))[0]):
        assert found.keys() == state.keys()
        assert all(np.array_equal(found[name], array) and found[name].flags.aligned for name, array in state.items())


@pytest.mark.parametrize("skipped", [0, 1, 1020])
@pytest.mark.parametrize("before", [None, 3, 5_000_000])
async def test_the_largest_array_is_written_directly_wherever_it_lies(tmp_path, strict, skipped, before):
    folder, state = Folder(tmp_path), {"bias": np.ones(3, np.float32), "params": WEIGHTS[skipped:]}
    if before:
        (tmp_path / "a").write_bytes(b"x" * before)
    await folder.overwrite("a", *dump(state))
    assert strict.direct_bytes > state["params"].nbytes - 2 * PAGE
    assert not strict.flags
    assert_stored(folder, state)


@pytest.mark.parametrize("skipped", [0, 1])
async def test_wider_numbers_stay_aligned_on_the_real_file_system(tmp_path, skipped):
    folder, state = Folder(tmp_path), {"counts": np.arange(3), "params": WEIGHTS[skipped:], "z": np.ones(5, np.uint8)}
    for write in (folder.write, folder.overwrite):
        await write("a", *dump(state))
        assert_stored(folder, state)


async def test_a_file_system_without_direct_writes_gets_the_same_file(tmp_path, monkeypatch):
    refused = []

    def refuse(file, command, flags=0):
        if flags & os.O_DIRECT:
            refused.append(file)
            raise OSError(errno.EINVAL, "Invalid argument")
        return 0

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    await Folder(tmp_path).write("a", *dump({"params": WEIGHTS}))
    assert refused
    assert_stored(Folder(tmp_path), {"params": WEIGHTS})


async def test_the_cache_takes_over_where_a_direct_write_is_refused(tmp_path, strict):
    strict.fails_with = errno.EINVAL
    await Folder(tmp_path).write("a", *dump({"params": WEIGHTS}))
    assert strict.direct_bytes == 2**20
    assert_stored(Folder(tmp_path), {"params": WEIGHTS})


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
async def test_a_failed_direct_write_leaves_the_old_file_or_an_unfinished_one(tmp_path, strict, error):
    folder = Folder(tmp_path)
    await folder.write("a", b"the old state")
    strict.fails_with = error
    with pytest.raises(JournalError, match=os.strerror(error)):
        await folder.write("a", *dump({"params": WEIGHTS}))
    assert folder.read("a") == b"the old state"
    strict.direct_bytes = 0
    with pytest.raises(JournalError, match=os.strerror(error)):
        await folder.overwrite("a", *dump({"params": WEIGHTS}))
    assert is_unfinished(folder.read("a"))


async def test_a_direct_write_is_marked_as_unfinished_first_and_synced_last(tmp_path, strict, monkeypatch):
    folder, pieces, synced, starts = Folder(tmp_path), dump({"params": WEIGHTS}), [], []
    await folder.write("a", b"the old state")
    monkeypatch.setattr(os, "fsync", lambda _: synced.append(bytes(folder.read("a"))))
    monkeypatch.setattr(os, "pwrite", lambda *given: starts.append(folder.read("a")[:8]) or strict.pwrite(*given))
    await folder.overwrite("a", *pieces)
    assert starts
    assert all(map(is_unfinished, starts))
    assert synced == [b"".join(pieces)]


async def test_a_write_without_a_sync_does_not_wait_for_the_disk(tmp_path, strict):
    await Folder(tmp_path).overwrite("a", *dump({"params": WEIGHTS}), durable=False)
    assert strict.direct_bytes == 0


def test_the_bytes_of_a_model_file_do_not_depend_on_its_place_in_memory():
    zeros = np.zeros_like(WEIGHTS)
    assert array_file({"w": zeros[2:]}, {"a": "b"})[0] == array_file({"w": zeros[:-2]}, {"a": "b"})[0]
