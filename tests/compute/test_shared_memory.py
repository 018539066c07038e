"""Memory that processes share: who sees what, and when a place is used again."""

import errno
import os
import random
import re
from ctypes import CDLL
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.compute.shared_memory import SharedMemoryPool
from p2pfl.compute.shipment import Shipment


def place_is_free(arena: SharedMemoryPool, offset: int, numel: int) -> bool:
    return arena.offset(arena.empty(numel)) == offset


@pytest.mark.slow
@given(st.lists(st.integers(1, 5000), max_size=20), st.randoms())
def test_tensors_that_live_never_overlap(sizes: list[int], rng: random.Random) -> None:
    arena, living = SharedMemoryPool(), []
    for number, size in enumerate(sizes):
        living.append((number, arena.empty(size).fill_(number)))
        if rng.random() < 0.4:
            living.pop(rng.randrange(len(living)))
    assert all(bool((tensor == number).all()) for number, tensor in living)


def test_a_place_is_used_again_when_the_tensor_is_gone() -> None:
    arena = SharedMemoryPool()
    tensor = arena.empty(100)
    offset = arena.offset(tensor)
    assert not place_is_free(arena, offset, 100)
    del tensor
    assert place_is_free(arena, offset, 70)


@pytest.mark.parametrize(
    "look", [lambda t: t[3:5], lambda t: t.numpy(), lambda t: t.view(10, 10)[2], torch.Tensor.detach]
)
def test_what_looks_into_a_tensor_keeps_its_place(look) -> None:
    arena = SharedMemoryPool()
    tensor = arena.empty(100)
    offset, seen = arena.offset(tensor), look(tensor)
    del tensor
    assert not place_is_free(arena, offset, 100)
    del seen
    assert place_is_free(arena, offset, 100)


def test_tensors_outlive_the_arena() -> None:
    tensor = SharedMemoryPool().empty(5).fill_(3.0)
    assert tensor.tolist() == [3.0] * 5


def test_a_forked_process_sees_it_and_is_seen() -> None:
    arena = SharedMemoryPool()
    sent = arena.copy(torch.tensor([1, 2, 3]))
    answer = arena.empty(3)
    pid = os.fork()
    if pid == 0:
        arena.view(arena.offset(answer), 3).copy_(2 * arena.view(arena.offset(sent), 3, torch.int64))
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    assert answer.tolist() == [2.0, 4.0, 6.0]


def test_what_lies_there_is_not_copied() -> None:
    arena = SharedMemoryPool()
    tensor = arena.empty(10).zero_()
    assert arena.copy(tensor) is tensor
    part = arena.copy(tensor[2:5])
    part.fill_(1)
    assert tensor.sum() == 3
    strided = arena.copy(tensor[::2])
    strided.fill_(7)
    assert tensor.max() == 1, "a vector with gaps is copied"
    elsewhere = torch.zeros(3)
    arena.copy(elsewhere).fill_(1)
    assert elsewhere.sum() == 0


def test_empty_vectors() -> None:
    arena = SharedMemoryPool()
    assert arena.copy(torch.empty(0, dtype=torch.int64)).dtype == torch.int64
    assert arena.view(arena.offset(arena.empty(0)), 0).numel() == 0


def test_places_begin_at_cache_lines() -> None:
    arena = SharedMemoryPool()
    kept = [arena.empty(n) for n in (1, 3, 17, 100)]
    assert all(tensor.data_ptr() % 64 == 0 for tensor in kept)


@pytest.mark.slow
def test_large_vectors_lie_in_huge_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else each process that sees them has a page fault for every 4 KB, and worker processes are a tenth slower."""
    if not hasattr(os, "memfd_create"):  # as in conda's Python
        monkeypatch.setattr(os, "memfd_create", lambda name: CDLL(None).memfd_create(name.encode(), 0), raising=False)
    arena, ones = SharedMemoryPool(), torch.ones(8 * 2**20)
    vector = arena.copy(ones)
    assert vector.equal(ones)
    huge = re.findall(r"^ShmemPmdMapped: +(\d+) kB", Path("/proc/self/smaps").read_text(), re.MULTILINE)
    assert sum(map(int, huge)) >= 16 * 1024


def test_it_has_an_end() -> None:
    with pytest.raises(MemoryError, match="no shared memory left"):
        SharedMemoryPool().empty(2**50)


@pytest.mark.parametrize("memfd", ["missing", "forbidden"])
def test_tensors_are_shared_without_files_in_memory(memfd: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if memfd == "missing":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    else:
        monkeypatch.setattr(os, "memfd_create", Mock(side_effect=OSError(errno.ENOSYS, "forbidden")), raising=False)
    values = torch.arange(2.0**20)
    assert SharedMemoryPool().copy(values).equal(values)
    shipment = Shipment(values)
    assert ForkingPickler.loads(shipment.message())[0].equal(values)
    assert shipment.is_large
