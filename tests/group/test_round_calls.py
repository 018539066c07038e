"""A call never gets the result of another, also if rounds make different calls."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from p2pfl import SumLost, TooFewMembers
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import AggregationAborted
from p2pfl.group.status.notices import MeanLost
from tests.group.members import Hosts, consenting, once, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
ACCURACY, LOSS = 7.0, 2.0
STYLES = pytest.mark.parametrize("style", ["lines", "helper", "names"])


class Pooling:
    """Pools the loss in every round, and before it the accuracy in one round. Each result must be of its own call."""

    def __init__(self, style, evaluated, event, overlap=False):
        self.style, self.evaluated, self.event, self.overlap = style, evaluated, event, overlap
        self.lost = []

    def name(self, value):
        return {"names": str(value), "one name": "metric"}.get(self.style, "")

    async def pooled(self, group, value):
        return await group.average(value, weight=1, name=self.name(value))

    async def __call__(self, group, number):
        is_direct = self.style == "lines"
        async for each in group.rounds({"w": np.zeros(16)}, 10, overlap=self.overlap):
            await asyncio.sleep(5)
            each.state["w"] += 1
            await self.event(group, number, each.number)
            await each.average()
            try:
                if each.number == self.evaluated:
                    accuracy = await (group.average(ACCURACY, weight=1) if is_direct else self.pooled(group, ACCURACY))
                    assert accuracy == ACCURACY
            except (SumLost, TooFewMembers) as error:
                self.note(ACCURACY, error)
            try:
                loss = await (group.average(LOSS, weight=1) if is_direct else self.pooled(group, LOSS))
                assert loss == LOSS
            except SumLost as error:
                self.note(LOSS, error)

    def note(self, value, error):
        assert self.style == "names" or "name=" in str(error)
        self.lost.append(value)


async def lose(real):
    await real()
    raise AggregationAborted("too many members have died")


@consenting
@pytest.mark.costly
@STYLES
async def test_a_late_member_gets_the_results_of_its_own_round(style):
    async def dawdle(group, number, round):
        await asyncio.sleep(80 * ((number, round) == (3, 2)))

    script = Pooling(style, 2, dawdle)
    assert await Hosts(4).run(script) == [None] * 4
    assert script.lost == []


@consenting
@pytest.mark.costly
@pytest.mark.pairings
@pytest.mark.parametrize("style", ["lines", "helper", "one name", "names"])
@pytest.mark.parametrize("evaluated", [0, 2])
async def test_a_member_that_was_cut_off_gets_a_result_of_the_same_call_or_an_error(style, evaluated):
    async def cut_off(group, number, round):
        if (number, round) == (3, evaluated):
            hosts.network.split(lambda peer_id: peer_id == group.node.id)
        if (number, round) == (0, evaluated + 2):
            hosts.network.split(None)

    hosts = Hosts(4)
    script = Pooling(style, evaluated, cut_off)
    assert await hosts.run(script) == [None] * 4
    assert script.lost == ([] if style == "names" else [ACCURACY])


@pytest.mark.costly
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
    assert script.lost == [] or style == "helper"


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
            await group.average(LOSS, weight=0, name=script.name(LOSS))
            await asyncio.sleep(1)
            await finish(group, number, each.number)

    script = Pooling(style, 2, finish)
    assert await Hosts(4).run(finishing_late) == [None] * 4
    assert script.lost.count(ACCURACY) == 3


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


async def test_members_that_have_just_restarted_know_the_calls_by_their_lines(tmp_path, monkeypatch):
    async def wait_for_restart(group, number, round):
        if round == 2 and len(waiting) < 3:
            waiting.append(number)
            await asyncio.Future()

    waiting = []
    hosts = Hosts(3, tmp_path)
    script = Pooling("lines", 2, wait_for_restart)
    for number in range(3):
        hosts.start(number, script)
    await until(lambda: len(waiting) == 3)
    for number in range(3):
        await hosts.kill(number)
    once(monkeypatch, FinishableSum, "total", lose)
    assert await hosts.run(script) == [None] * 3
    assert hosts.told(MeanLost) == [MeanLost(2)] * 3
