"""A site whose calls were refused goes on once its script is mended, and a rerun gets its results in silence."""

import asyncio
import logging

import numpy as np
import pytest

import p2pfl
from tests.script.course_backend.gate.kit import TOPOLOGIES

pytestmark = pytest.mark.slow


async def train(is_swapped):
    loss, accuracy, pooled = 2.0, 0.5, []
    async with p2pfl.Group(patience=600) as group:
        async for round in group.rounds(np.zeros(2, np.float32), 2):
            round.state += 1 + group.index
            await round.average()
            if is_swapped and group.index == 3:
                await group.average(accuracy, weight=1, name="accuracy")
                await group.average(loss, weight=1, name="loss")
            else:
                mean = await group.average(loss, weight=1, name="loss")
                pooled.append((mean, await group.average(accuracy, weight=1, name="accuracy")))
        return pooled, await group.sum(1)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_the_run_resumes_once_swapped_calls_are_mended(topology):
    async def site():
        try:
            return await train(is_swapped=True), False
        except p2pfl.InvalidTree:
            await asyncio.sleep(200)
            return await train(is_swapped=False), True

    results = p2pfl.simulate(site, nodes=4, settings=TOPOLOGIES[topology]).results
    assert results == [(([(2, 0.5)] * 2, 4), index == 3) for index in range(4)]


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_rerun_gets_its_stored_results_without_a_warning(topology, caplog):
    async def site():
        await train(is_swapped=False)
        await asyncio.sleep(200)
        return await train(is_swapped=False)

    assert p2pfl.simulate(site, nodes=4, settings=TOPOLOGIES[topology]).results == [([], 4)] * 4
    assert not [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
