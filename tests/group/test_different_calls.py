"""Members whose calls differ: in the types of single numbers, or because one script was edited."""

from __future__ import annotations

import asyncio
from collections import defaultdict

import numpy as np
import pytest

from p2pfl import InvalidTree
from p2pfl.group.calls.comparison import CallsDiffer
from tests.group.members import Hosts, consenting, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
HALF = np.float32(0.5)
MEAN = None
LOSS, ACCURACY, NAMED = (2.0, ""), (0.5, ""), (0.5, "accuracy")


@pytest.mark.costly
@pytest.mark.parametrize("masked", [True, False])
async def test_single_numbers_are_pooled_whatever_their_types(masked):
    async def pool(group, number):
        assert await group.average([0, 0.5, 0.5, 0.5][number]) == 0.375
        assert await group.average(int(number == 0)) == 0.25
        assert await group.sum([0, 0, 1, 0.5][number]) == group.latest == 1.5
        assert await group.sum(2**60 + number) == 2**62 + 6
        assert repr(await group.average(2 * number)) == "3"
        own = HALF if number else 0.0
        assert repr(await group.average(own)) == repr(type(own)(0.375))
        assert (await group.average({"w": np.ones(2), "step": number}))["step"] in (1, 2)
        assert (await group.average({"w": np.ones(2), "loss": number and 0.5}))["loss"] == 0.375

    async def script(group, number):
        await pool(group, number)
        async for each in group.rounds(np.zeros(2), 2):
            await each.average()
            await pool(group, number)

    hosts = Hosts(4, masked=masked)
    assert await hosts.run(script) == [None] * 4
    assert not hosts.told(CallsDiffer)


@consenting
async def test_a_late_member_with_a_plain_zero_gets_the_others_result():
    async def script(group, number):
        async for each in group.rounds(np.zeros(2), 9):
            is_late = (number, each.number) == (3, 2)
            await asyncio.sleep(5 + 70 * is_late)
            await each.average()
            assert await group.average(0 if is_late else HALF) == 0.5

    assert await Hosts(4).run(script) == [None] * 4


async def test_a_restart_finds_the_results_from_before_the_loop(tmp_path, monkeypatch):
    async def script(group, number):
        found = [await group.average(4 * number), await group.average(0.5), await group.sum(number and 0.5)]
        async for each in group.rounds(np.zeros(2), 1):
            await each.average()
        return found

    for release in ("present", "earlier"):
        hosts = Hosts(3, tmp_path / release)
        with monkeypatch.context() as patch:
            if release == "earlier":  # it has stored a mean of integers as an integer
                patch.setattr("p2pfl.group.loop.program.for_true_mean", lambda layout, is_distinct: layout)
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


async def run_calls(count, calls_of, overlap=False, **options):
    """Gives the hosts, and the results by member and value. Every member must be in every mean of the model."""
    found = defaultdict(list)

    async def script(group, number):
        model = {"w": np.zeros(16)}
        async for each in group.rounds(model, 4, overlap=overlap):
            await asyncio.sleep(5)
            model["w"] += 1
            for call in calls_of(number, each.number):
                if call is MEAN:
                    await each.average()
                else:
                    found[number, call[0]].append(await group.average(call[0], name=call[1]))
        return [each["value"] for each in group.history if each["name"] == "round.average"]

    hosts = Hosts(count, **options)
    assert await hosts.run(script) == [[count] * 4] * count
    return hosts, found


@consenting
@pytest.mark.costly(but=["usual1-edited1-3-options1"])
@pytest.mark.pairings
@pytest.mark.parametrize(("count", "options"), [(4, {}), (3, {}), (2, {"masked": False})])
@pytest.mark.parametrize(
    ("usual", "edited"),
    [
        ([MEAN, LOSS], [MEAN, ACCURACY, LOSS]),
        ([LOSS, MEAN], [ACCURACY, LOSS, MEAN]),
        ([MEAN, ACCURACY, LOSS], [MEAN, LOSS]),
        ([MEAN, LOSS], [ACCURACY, MEAN, LOSS]),
    ],
)
async def test_all_are_told_of_different_calls_which_then_stay_apart(count, options, usual, edited):
    hosts, found = await run_calls(count, lambda number, _: edited if number == 1 else usual, **options)
    assert all(results[1:] == [value] * 3 for (_, value), results in found.items()), found
    assert [each.verdict for each in hosts.told(CallsDiffer)].count("others") == count


async def test_a_further_call_with_a_name_leaves_the_other_calls_complete():
    hosts, found = await run_calls(4, lambda number, _: [MEAN, NAMED, (6.0, "")] if number == 1 else [MEAN, LOSS])
    assert found[0, 2.0] == found[1, 6.0] == [3.0] * 4 and found[1, 0.5] == [0.5] * 4
    assert ["accuracy" in each.call for each in hosts.told(CallsDiffer) if each.verdict == "own"] == [True]


@consenting
async def test_a_member_counts_again_once_its_calls_agree():
    _, found = await run_calls(
        4, lambda number, round: [MEAN, LOSS] if number else [MEAN, (6.0, ""), LOSS][: 3 - bool(round)]
    )
    assert found[1, 2.0] == [3, 2, 3, 3]


@consenting
@pytest.mark.costly
@pytest.mark.parametrize("adds_a_call", [True, False])
async def test_another_script_adds_to_unnamed_calls_only_after_a_round_with_the_same_calls(adds_a_call, tmp_path):
    async def first(group, number):
        async for each in group.rounds(np.zeros(2), 6):
            await asyncio.sleep(5)
            await each.average()
            losses[number].append(await group.average(2.0))

    async def edited(group, number):
        async for each in group.rounds(np.zeros(2), 6):
            await asyncio.sleep(5)
            await each.average()
            assert each.counted
            if adds_a_call:
                await group.average(0.5)
            await group.average(6.0)

    losses = defaultdict(list)
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, first)
    await until(lambda: len(losses[3]) == 2)
    await hosts.kill(3)
    hosts.start(3, edited)
    assert await hosts.outcomes() == [None] * 4
    assert losses[0] == [2] * 3 + [2 if adds_a_call else 3] * 3


@consenting
async def test_an_edited_site_adds_at_once_if_the_others_have_too_few_known_hosts(tmp_path):
    async def first(group, number):
        async for each in group.rounds(np.zeros(2), 5):
            await asyncio.sleep(5)
            await each.average()
            losses[number].append(await group.average(2.0))

    async def edited(group, number):
        async for each in group.rounds(np.zeros(2), 5):
            await each.average()
            await group.average(6.0)

    losses = defaultdict(list)
    hosts = Hosts(3, tmp_path)
    for number in range(4):  # the last one is not listed
        hosts.start(number, first)
    await until(lambda: len(losses[2]) == 2)
    await hosts.kill(2)
    hosts.start(2, edited)
    assert await hosts.outcomes() == [None] * 4
    assert losses[0] == [2, 2, 3, 3, 3]


async def test_a_further_call_does_not_part_the_means_that_overlap():
    _, found = await run_calls(4, lambda number, _: [MEAN, LOSS] if number else [MEAN, LOSS, NAMED], overlap=True)
    assert found[1, 2.0] == [2] * 4


@consenting
@pytest.mark.costly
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
