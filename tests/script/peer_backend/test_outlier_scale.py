"""A restart does not change who is an outlier."""

import asyncio

import numpy as np
import pytest

from p2pfl.peer_protocol.calls.outlier_news import RoundSatOut
from tests.peer_protocol.members import Hosts, consenting


def converging(count):
    """After a long first step, only site 2 still moves. It has an accident in the third round."""

    async def program(group, number):
        async for round in group.rounds({"w": np.zeros(4)}, count, outliers="skip"):
            await asyncio.sleep(1)
            round.state["w"] += ([1, 0.5, 100] if number == 2 else [1, 0.001, 0.001])[round.number]
            await round.average()

    return program


@consenting
@pytest.mark.smoke
@pytest.mark.parametrize("masked", [True, False])
async def test_the_scale_outlasts_a_restart(masked, tmp_path):
    hosts = Hosts(4, tmp_path, masked=masked)
    for count in (1, 3):
        assert await hosts.run(converging(count)) == [None] * 4
    assert {each.round for each in hosts.told(RoundSatOut)} == {2}


@consenting
@pytest.mark.parametrize("masked", [True, False])
async def test_a_later_loop_has_its_own_scale(masked, tmp_path):
    async def program(group, number):
        for step in (1000, 100 if number == 2 else 1):
            async for round in group.rounds({"w": np.zeros(4)}, 1, outliers="skip"):
                round.state["w"] += step
                await round.average()
        return round.counted

    assert await Hosts(4, tmp_path, masked=masked).run(program) == [True, True, False, True]
