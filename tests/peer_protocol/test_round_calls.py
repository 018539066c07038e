"""A call never gets the result of another call or round, also if rounds make different calls."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import AggregationAborted
from p2pfl.peer_protocol.status.notices import MeanLost
from tests.peer_protocol.members import Hosts, consenting, once, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
ACCURACY, LOSS = 7.0, 2.0
STYLES = pytest.mark.parametrize("style", ["keys", "one name", "names"])


class Pooling:
    """Pools the loss in every round, and before it the accuracy in one round. Each result must be of its own call."""

    def __init__(self, style, evaluated, event, overlap=False):
        self.style, self.evaluated, self.event, self.overlap = style, evaluated, event, overlap
        self.missed = []

    async def pool(self, group, round, metric, weight=1):
        """Each round has other values, so that no result can pass for another round's."""
        key = str(metric) if self.style == "keys" else "value"
        name = {"names": str(metric), "one name": "metric"}.get(self.style, "")
        value = metric + 10 * round
        pooled = (await group.average({key: value}, weight=weight, name=name))[key]
        if group.contributors:
            assert pooled == value
        else:
            assert math.isnan(pooled)
            self.missed.append((round, metric))

    async def __call__(self, group, number):
        async for each in group.rounds({"w": np.zeros(16)}, 10, overlap=self.overlap):
            await asyncio.sleep(5)
            each.state["w"] += 1
            await self.event(group, number, each.number)
            await each.average()
            if each.number == self.evaluated:
                await self.pool(group, each.number, ACCURACY)
            await self.pool(group, each.number, LOSS)


async def lose(real):
    await real()
    raise AggregationAborted("too many members have died")


@consenting
@STYLES
async def test_a_late_member_gets_the_results_of_its_own_round(style):
    async def dawdle(group, number, round):
        await asyncio.sleep(80 * ((number, round) == (3, 2)))

    script = Pooling(style, 2, dawdle)
    assert await Hosts(4).run(script) == [None] * 4
    assert script.missed == []


@consenting
@pytest.mark.pairings
@STYLES
@pytest.mark.parametrize("evaluated", [0, 2])
async def test_a_member_that_was_cut_off_gets_the_result_of_its_round_or_none(style, evaluated):
    async def cut_off(group, number, round):
        if (number, round) == (3, evaluated):
            hosts.network.split(lambda peer_id: peer_id == group.node.id)
        if (number, round) == (0, evaluated + 2):
            hosts.network.split(None)

    hosts = Hosts(4)
    script = Pooling(style, evaluated, cut_off)
    assert await hosts.run(script) == [None] * 4
    # The group keeps the latest result for each name and each repetition of it, and also counts unnamed calls so.
    replaced = {"keys": [], "one name": [ACCURACY], "names": [LOSS]}[style]
    assert script.missed == [(evaluated, metric) for metric in replaced]


@pytest.mark.pairings
@STYLES
@pytest.mark.parametrize("evaluated", [1, 2])
async def test_no_call_gets_another_ones_result_after_a_lost_mean(style, evaluated, monkeypatch):
    async def spoil(group, number, round):
        if (number, round) == (0, 2) and not hosts.told(MeanLost):
            once(monkeypatch, FinishableSum, "total", lose)

    hosts = Hosts(3)
    script = Pooling(style, evaluated, spoil)
    assert await hosts.run(script) == [None] * 3
    assert hosts.told(MeanLost) == [MeanLost(2)] * 3
    assert script.missed == []


@consenting
@pytest.mark.smoke
@STYLES
async def test_no_call_gets_another_ones_result_in_the_round_after_the_finish(style):
    async def finish(group, number, round):
        if (number, round) == (0, 1):
            await group.finish()

    async def finishing_late(group, number):
        if number:
            await script(group, number)
            return
        async for each in group.rounds({"w": np.zeros(16)}, 10):
            await each.average(weight=0)
            await script.pool(group, each.number, LOSS, weight=0)
            await asyncio.sleep(1)
            await finish(group, number, each.number)

    script = Pooling(style, 2, finish)
    assert await Hosts(4).run(finishing_late) == [None] * 4
    assert sorted(script.missed) == [(2, LOSS)] * 3 + [(2, ACCURACY)] * 3


async def test_after_a_lost_fragment_a_restarted_member_makes_the_same_calls_as_the_others(tmp_path, monkeypatch):
    async def spoil(group, number, round):
        if (number, round) == (0, 2) and not hosts.told(MeanLost):
            once(monkeypatch, FinishableSum, "total", spare_the_loss)

    async def spare_the_loss(real):
        once(monkeypatch, FinishableSum, "total", lose)
        return await real()

    hosts = Hosts(3, tmp_path)
    script = Pooling("names", 3, spoil, overlap=True)
    for number in range(3):
        hosts.start(number, script)
    await until(lambda: hosts.told(MeanLost))
    await hosts.kill(2)
    hosts.start(2, script)
    assert await hosts.outcomes() == [None] * 3


async def test_members_that_have_just_restarted_make_the_calls_after_a_lost_mean(tmp_path, monkeypatch):
    async def wait_for_restart(group, number, round):
        if round == 2 and len(waiting) < 3:
            waiting.append(number)
            await asyncio.Future()

    waiting = []
    hosts = Hosts(3, tmp_path)
    script = Pooling("keys", 2, wait_for_restart)
    for number in range(3):
        hosts.start(number, script)
    await until(lambda: len(waiting) == 3)
    for number in range(3):
        await hosts.kill(number)
    once(monkeypatch, FinishableSum, "total", lose)
    assert await hosts.run(script) == [None] * 3
    assert hosts.told(MeanLost) == [MeanLost(2)] * 3
