"""The buffers of a step do not outlive it."""

import asyncio
import gc
import tracemalloc
import weakref

import numpy as np
import pytest

from p2pfl.consensus import replica
from p2pfl.crypto import drg
from p2pfl.script.peer_backend import program as program_module
from p2pfl.sums.sliced import parts, slicing
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.trees.flat import FlatTree
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow
WEIGHTS = 100_000
MEMBERS = 4


@pytest.fixture(autouse=True)
def without_the_collector():
    """It runs too rarely to free a model that a cycle holds."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("way", ["sliced", "whole", "plain"])
async def test_between_two_steps_a_member_keeps_little_more_than_the_last_result(way, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if way == "sliced" else 10**9)
    monkeypatch.setattr(replica, "_HUGE_BYTES", WEIGHTS)

    async def program(group, number):
        await group.start_from(np.zeros(WEIGHTS, np.float32))
        tracemalloc.start()
        for step in range(2):
            await group.average(np.full(WEIGHTS, step + number, np.float32), weight=1)
        await asyncio.sleep(1)
        snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, drg.__file__)])  # a constant
        large = [trace.size for trace in snapshot.traces if trace.size > WEIGHTS // 2]
        await asyncio.sleep(1)
        return sum(large) / (4 * WEIGHTS) / MEMBERS

    async def models_kept():
        try:
            return max(await Hosts(MEMBERS, masked=way != "plain").run(program))
        finally:
            tracemalloc.stop()

    # A dict of the whole process may be resized during one run, whereas a buffer that is kept shows in both.
    models = min(await models_kept(), await models_kept())
    own_slice = 1 / MEMBERS if way == "sliced" else 0  # a slow member may still ask for it
    assert models == pytest.approx(1 + own_slice, abs=0.05)


async def test_the_copy_of_a_tree_is_gone_before_the_result_is_made(monkeypatch):
    copies = {}  # by the tasks of the scripts
    alive = []
    copied = FlatTree.of
    result = FlatTree.separated

    def watched_copy(tree):
        flat = copied(tree)
        copies[asyncio.current_task()] = weakref.ref(flat.content)
        return flat

    def watched_result(*given):
        alive.append(copies[asyncio.current_task()]() is not None)
        return result(*given)

    monkeypatch.setattr(FlatTree, "of", watched_copy)
    monkeypatch.setattr(FlatTree, "separated", watched_result)
    assert await Hosts(MEMBERS).run(lambda group, number: group.average(1.0, weight=1)) == [1.0] * MEMBERS
    assert len(copies) == MEMBERS and set(alive) == {False}


async def test_a_masked_vector_is_gone_before_the_slices_of_its_sum_are_joined(monkeypatch):
    vectors = []
    alive = []
    withhold = Slicer.withhold
    joined = parts._joined

    def watched_vector(slicer, vector, digest):
        vectors.append(weakref.ref(vector))
        return withhold(slicer, vector, digest)

    def watched_join(slices):
        alive.append(sum(each() is not None for each in vectors))
        return joined(slices)

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(Slicer, "withhold", watched_vector)
    monkeypatch.setattr(parts, "_joined", watched_join)
    await Hosts(MEMBERS).run(lambda group, number: group.sum(np.ones(1000, np.float32)))
    assert alive == [3, 2, 1, 0]


async def test_the_slice_of_the_last_sum_is_gone_once_all_are_in_the_next(monkeypatch):
    kept = []
    withhold = Slicer.withhold

    def watched(slicer, vector, digest):
        kept.append(len(slicer._sums))
        return withhold(slicer, vector, digest)

    async def program(group, number):
        for _ in range(2):
            await group.sum(np.ones(1000, np.float32))

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(Slicer, "withhold", watched)
    await Hosts(MEMBERS).run(program)
    assert kept == [0] * 2 * MEMBERS


@pytest.mark.smoke
async def test_idle_buffers_are_released_unless_another_call_follows_at_once(monkeypatch):
    async def program(group, number):
        for _ in range(5):
            await group.sum(1)
        await asyncio.sleep(10)

    releases = []
    monkeypatch.setattr(program_module, "release_idle", lambda: releases.append(None))
    await Hosts(1, masked=False).run(program)
    assert len(releases) == 1


async def test_a_call_that_is_cancelled_while_its_result_is_copied_has_not_got_it(monkeypatch):
    async def slowly(numel, work, *given):
        await asyncio.sleep(10 if numel == 1 and work.__name__ == "separated" else 0)
        return work(*given)

    async def program(group, number):
        if number == 0:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(5):
                    await group.sum(1)
            assert group.step == 0
        return await group.sum(100 if number == 0 else 1), group.step

    monkeypatch.setattr(program_module, "offload", slowly)
    assert await Hosts(3).run(program) == [(3, 1)] * 3


async def test_a_member_asks_for_the_slices_of_a_sum_only_after_it_has_added_its_own(monkeypatch):
    sums_at_hand = []
    awaited = Slicer.awaited

    async def watched(slicer, node, session, place):
        if place.is_sum and place.seat != node.seat:
            sums_at_hand.append(len(slicer._sums))
        return await awaited(slicer, node, session, place)

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(Slicer, "awaited", watched)
    await Hosts(MEMBERS, latency=0.05).run(lambda group, number: group.sum(np.ones(1000, np.float32)))
    assert sums_at_hand == [1] * MEMBERS * (MEMBERS - 1)


async def test_asking_late_for_the_slices_of_a_sum_takes_no_longer(monkeypatch):
    plan = slicing.Slicing.plan

    async def seconds_of_a_step(group, number):
        await group.sum(np.ones(1000, np.float32))
        began = asyncio.get_running_loop().time()
        await group.sum(np.ones(1000, np.float32))
        return asyncio.get_running_loop().time() - began

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    late = await Hosts(MEMBERS, latency=0.2).run(seconds_of_a_step)
    monkeypatch.setattr(slicing.Slicing, "plan", lambda *given, is_urgent: plan(*given, is_urgent=True))
    assert late == pytest.approx(await Hosts(MEMBERS, latency=0.2).run(seconds_of_a_step), abs=0.05)
