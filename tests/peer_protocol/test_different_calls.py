"""Members whose calls differ: in the types of single numbers, or because one script was edited."""

import asyncio

import numpy as np
import pytest

from p2pfl import InvalidTree, P2pflError
from tests.peer_protocol.members import Hosts, consenting

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
HALF = np.float32(0.5)
MEAN = None
LOSS, ACCURACY, NAMED = (2.0, ""), (0.5, ""), (0.5, "accuracy")


@pytest.mark.parametrize("masked", [True, False])
async def test_single_numbers_are_pooled_whatever_their_types(masked):
    async def pool(group, number):
        assert await group.average([0, 0.5, 0.5, 0.5][number], weight=1) == 0.375
        assert await group.average(int(number == 0), name="share") == 0.25
        assert await group.sum([0, 0, 1, 0.5][number]) == group.latest == 1.5
        assert await group.sum(2**60 + number, name="large") == 2**62 + 6
        assert repr(await group.average(2 * number, name="whole")) == "3"
        own = HALF if number else 0.0
        assert repr(await group.average(own, weight=1, name="single")) == repr(type(own)(0.375))
        assert (await group.average({"w": np.ones(2), "step": number}, weight=1))["step"] in (1, 2)
        assert (await group.average({"w": np.ones(2), "loss": number and 0.5}, weight=1))["loss"] == 0.375

    async def script(group, number):
        await pool(group, number)
        async for each in group.rounds(np.zeros(2), 2):
            each.state += 1
            await each.average()
            await pool(group, number)

    hosts = Hosts(4, masked=masked)
    assert await hosts.run(script) == [None] * 4
    assert not hosts.troubles


@consenting
async def test_a_late_member_with_a_plain_zero_gets_the_others_result():
    async def script(group, number):
        async for each in group.rounds(np.zeros(2), 9):
            is_late = (number, each.number) == (3, 2)
            await asyncio.sleep(5 + 70 * is_late)
            await each.average()
            assert await group.average(0 if is_late else HALF, weight=1) == 0.5

    assert await Hosts(4).run(script) == [None] * 4


async def test_a_restart_finds_the_results_from_before_the_loop(tmp_path, monkeypatch):
    async def script(group, number):
        found = [
            await group.average(4 * number, weight=1),
            await group.average(0.5, weight=1),
            await group.sum(number and 0.5),
        ]
        async for each in group.rounds(np.zeros(2), 1):
            await each.average()
        return found

    for release in ("present", "earlier"):
        hosts = Hosts(3, tmp_path / release)
        with monkeypatch.context() as patch:
            if release == "earlier":  # it has stored a mean of integers as an integer
                patch.setattr("p2pfl.script.peer_backend.program.for_true_mean", lambda layout, is_distinct: layout)
            assert await hosts.run(script) == [[4, 0.5, 1]] * 3
        assert await hosts.start(0, script) == [4, 0.5, 1]


@consenting
async def test_a_call_after_a_cancelled_one_is_not_taken_for_that_with_other_types():
    async def script(group, number):
        await group.sum(1)
        await group.sum(0.5)
        if number:
            await asyncio.sleep(2)
            return await group.sum(1)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await group.sum(1)
        return await group.sum(0.5)

    assert (await Hosts(4).run(script))[1:] == [3] * 3


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize("overlap", [False, True])
async def test_without_masks_a_further_call_raises_too(count, overlap):
    async def script(group, number):
        async for each in group.rounds({"w": np.zeros(16)}, 3, overlap=overlap):
            await each.average()
            await group.average(2.0, weight=1)
            if number == 0:
                with pytest.raises(P2pflError, match="same calls"):
                    await group.average(0.5, weight=1, name="further")
        await group.sum(1)

    assert await Hosts(count, masked=False).run(script) == [None] * count


@consenting
async def test_a_site_may_skip_all_calls_of_a_round():
    async def script(group, number):
        async for each in group.rounds(np.zeros(2), 3):
            await each.average()
            if (number, each.number) != (1, 0):
                assert await group.average(2.0, weight=1) == 2

    assert await Hosts(4).run(script) == [None] * 4


async def test_the_others_wait_for_a_site_with_swapped_calls_until_it_is_mended(tmp_path):
    async def usual(group, number):
        loss, accuracy, pooled = 2.0, 0.5, []
        async for each in group.rounds(np.zeros(2), 2):
            await each.average()
            mean = await group.average(loss, weight=1, name="loss")
            pooled.append((mean, await group.average(accuracy, weight=1, name="accuracy")))
        return pooled

    async def swapped(group, number):
        loss, accuracy = 2.0, 0.5
        async for each in group.rounds(np.zeros(2), 2):
            await each.average()
            await group.average(accuracy, weight=1, name="accuracy")
            await group.average(loss, weight=1, name="loss")

    hosts = Hosts(4, tmp_path)
    for number in range(3):
        hosts.start(number, usual)
    with pytest.raises(InvalidTree, match="accuracy"):
        await hosts.start(3, swapped)
    await asyncio.sleep(300)
    hosts.start(3, usual)
    assert await hosts.outcomes() == [[(2, 0.5)] * 2] * 4


@consenting
@pytest.mark.parametrize("pools_first", [True, False])
async def test_hosts_that_restart_one_by_one_with_another_model_all_learn_that(pools_first, tmp_path):
    async def script(group, number):
        if pools_first:
            await group.sum(1)
        async for each in group.rounds(np.zeros(size), 3):
            await asyncio.sleep(10)
            await each.average()

    size = 2
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, script)
    await asyncio.sleep(20)
    for number in range(4):
        await hosts.kill(number)
    size = 3
    for number in range(4):
        hosts.start(number, script)
        await asyncio.sleep(20)
    assert all(isinstance(each, InvalidTree) and "run=" in str(each) for each in await hosts.outcomes())
    hosts.options["run"] = "second"
    assert await hosts.run(script) == [None] * 4
