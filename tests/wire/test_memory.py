"""Large pieces of memory: who looks into one keeps it, and who comes later gets what nobody looks into."""

import asyncio
import mmap
import threading

import pytest

from p2pfl.node.node import Node
from p2pfl.wire import memory
from p2pfl.wire.memory import allocate

MB = 2**20


@pytest.fixture(autouse=True)
def _everything_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "LARGE_BYTES", 0)
    monkeypatch.setattr(memory, "_blocks", [])


def test_memory_is_used_again_once_nobody_looks_into_it() -> None:
    first = allocate(8192)
    first[:3] = b"abc"
    part = first[:3].toreadonly()
    second = allocate(8192)
    second[:3] = b"xyz"
    assert bytes(part) == b"abc"
    del first
    assert bytes(allocate(8192)[:3]) != b"abc", "somebody still looks into it"
    del part
    assert bytes(allocate(8192)[:3]) == b"abc", "it is the first one again"


def test_a_kernel_without_huge_pages_has_memory_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    class Plain(mmap.mmap):
        def madvise(self, *_: int) -> None:
            raise OSError(22, "Invalid argument")

    monkeypatch.setattr(memory.mmap, "mmap", Plain)
    assert allocate(8192).nbytes == 8192


def test_sizes_that_differ_by_a_few_words_share_a_block() -> None:
    allocate(10_000_000)[:3] = b"abc"
    view = allocate(10_000_008)
    assert bytes(view[:3]) == b"abc"
    assert view.nbytes == 10_000_008


def test_idle_blocks_go_before_a_larger_one_comes() -> None:
    held = allocate(4096)
    allocate(4096)
    larger = allocate(10 * MB)
    assert [block.size for block in memory._blocks] == [2 * MB, larger.nbytes]
    assert memory.is_allocated(held)


def test_brief_pieces_fill_an_idle_block_and_never_overlap() -> None:
    allocate(8 * MB)
    pieces = [allocate(2 * MB, is_brief=True) for _ in range(4)]
    del pieces[1]
    pieces.append(allocate(2 * MB, is_brief=True))
    assert len(memory._blocks) == 1
    pieces += [allocate(2 * MB, is_brief=True), allocate(8 * MB)]
    for number, piece in enumerate(pieces):
        piece[:] = bytes([number]) * piece.nbytes
    assert [{piece[0], piece[-1]} for piece in pieces] == [{number} for number in range(6)]


def test_a_lasting_piece_leaves_a_large_block_free() -> None:
    allocate(8 * MB)[:3] = b"abc"
    lasting = allocate(2 * MB)
    assert bytes(allocate(8 * MB)[:3]) == b"abc" != bytes(lasting[:3])


def test_only_idle_blocks_are_released() -> None:
    held = allocate(4096)
    allocate(4096)
    memory.release_idle()
    assert len(memory._blocks) == 1
    assert memory.is_allocated(held)


@pytest.mark.sockets(patient=True)
async def test_a_node_on_a_host_gives_free_memory_back_on_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    threads: asyncio.Queue[int] = asyncio.Queue()

    def malloc_trim(_: int) -> None:
        loop.call_soon_threadsafe(threads.put_nowait, threading.get_ident())

    monkeypatch.setattr(memory, "_TRIM_SECONDS", 0.01)
    monkeypatch.setattr(memory, "_malloc_trim", lambda: malloc_trim)
    allocate(4096)
    async with Node(), asyncio.timeout(30):
        assert await threads.get() != threading.get_ident()
        await threads.get()
    assert not memory._blocks


def test_only_a_few_pieces_are_kept() -> None:
    views = [allocate(4096) for _ in range(40)]
    for number, view in enumerate(views):
        view[0] = number
    assert [view[0] for view in views] == list(range(40))
    assert len(memory._blocks) == memory._KEPT


def test_pieces_of_gigabytes_are_given_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "_HUGE_PAGE", 4096)
    monkeypatch.setattr(memory, "_KEPT_BYTES", 3 * 4096)
    kept = [allocate(4096), allocate(2 * 4096)]
    assert len(memory._blocks) == 2
    kept.append(allocate(4 * 4096))
    assert not memory._blocks
    assert [view.nbytes for view in kept] == [4096, 2 * 4096, 4 * 4096], "whoever has one keeps it"


@pytest.mark.slow
def test_two_threads_never_get_one_piece() -> None:
    found: list[memoryview] = []

    def take() -> None:
        for _ in range(200):
            found.append(allocate(4096))

    threads = [threading.Thread(target=take) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for number, view in enumerate(found):
        view[:4] = number.to_bytes(4)
    assert [int.from_bytes(view[:4]) for view in found] == list(range(800))


def test_what_is_small_is_fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "LARGE_BYTES", 1 << 40)
    assert bytes(allocate(5)) == bytes(5)
    assert not memory._blocks


@pytest.mark.skipif(not hasattr(mmap, "MADV_HUGEPAGE"), reason="only Linux has blocks")
def test_discarded_pages_go_to_the_system_and_their_block_is_not_kept() -> None:
    piece = allocate(4 * MB)
    piece[:] = b"\1" * (4 * MB)
    memory.discard(piece, 1, 2 * MB + 1)
    assert (piece[1], piece[MB], piece[2 * MB]) == (1, 0, 1)
    assert not memory._blocks


@pytest.mark.skipif(not hasattr(mmap, "MADV_HUGEPAGE"), reason="only Linux has blocks")
def test_received_bytes_are_copied_only_if_they_would_keep_a_larger_block() -> None:
    whole = allocate(6 * MB)
    assert memory.owned(whole.toreadonly()).obj is whole.obj
    del whole
    part = allocate(2 * MB, is_brief=True)
    part[0] = 7
    copy = memory.owned(part.toreadonly())
    assert copy.obj is not part.obj and copy[0] == 7 and not copy.readonly


def test_the_buffer_of_a_message_is_recycled_only_after_its_last_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "LARGE_BYTES", 4 * MB)
    memory.release_idle()
    view = memory.recycled(MB)[:4]
    view[:] = b"mine"
    assert memory.recycled(MB)[:4] == bytes(4)
    del view
    assert memory.recycled(MB - 1)[:4] == b"mine"


def test_few_buffers_of_messages_stay_and_not_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "LARGE_BYTES", 4 * MB)
    for release in (memory.release_idle, memory._trim):
        views = [memory.recycled(MB // 4) for _ in range(20)]
        views.clear()
        assert len(memory._idle) == 8
        release()
        assert not memory._idle
