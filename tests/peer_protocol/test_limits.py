"""Numbers at the ends of their types, and other limits of a group."""

import asyncio
import math

import numpy as np
import pytest
import torch

from p2pfl import ConfigError, InvalidTree
from tests.peer_protocol.members import Hosts, consenting

pytestmark = pytest.mark.slow
each_way = pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])


@each_way
@pytest.mark.parametrize("value", [np.float16(30000), np.int8(50), np.full(70_000, 30000, np.float16)], ids=np.size)
async def test_a_sum_that_overflows_is_invalid_and_the_group_goes_on(value, masked):
    async def program(group, number):
        with pytest.raises(InvalidTree, match="sum of count is too large for its type"):
            await group.sum({"count": value})
        return await group.sum(number)

    hosts = Hosts(3, masked=masked)
    assert await hosts.run(program) == [3] * 3
    assert not hosts.troubles


@pytest.mark.smoke
@each_way
async def test_a_momentum_that_overflows_ends_the_rounds(masked):
    async def program(group, number):
        async for each in group.rounds({"w": np.zeros(2, np.float16)}, 3, momentum=0.9):
            each.state["w"] += 40000
            await each.average()

    for outcome in await Hosts(3, masked=masked).run(program):
        assert isinstance(outcome, InvalidTree) and "w grows too large" in str(outcome)


@pytest.mark.smoke
@each_way
async def test_rounds_keep_an_attention_mask(masked):
    mask = torch.full((260, 260), -math.inf).triu(1)

    async def program(group, number):
        rounds = group.rounds({"mask": mask.clone(), "row": mask[0].clone(), "w": 0.0}, 2, momentum=0.5)
        async for each in rounds:
            each.state["w"] += number
            await each.average()
        return rounds.state

    for state in await Hosts(3, masked=masked).run(program):
        assert torch.equal(state["mask"], mask) and torch.equal(state["row"], mask[0]) and state["w"] == 3.25


@consenting
@pytest.mark.pairings
@pytest.mark.smoke
@each_way
@pytest.mark.parametrize("shape", [(), (260, 260)], ids=["short", "large"])
@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("diverged", [0, 3])
async def test_a_member_with_minus_infinity_of_its_own_is_left_out(masked, shape, is_started, diverged):
    async def program(group, number):
        if is_started:
            await group.start_from({"w": np.zeros(shape, np.float32)})
        mean = await group.average(
            {"w": np.full(shape, -math.inf if number == diverged else number, np.float32)}, weight=1
        )
        return mean["w"].mean()

    outcomes = await Hosts(4, masked=masked).run(program)
    refused = outcomes.pop(diverged)
    assert isinstance(refused, InvalidTree) and str(refused).startswith("w has infinite")
    assert outcomes == [(6 - diverged) / 3] * 3


async def test_more_listed_peers_than_a_sum_can_have_are_refused():
    with pytest.raises(ConfigError, match=r"peers is 129.*128"):
        async with asyncio.timeout(10):
            await Hosts(129).start(0, None)


@pytest.mark.parametrize("is_cyclic", [True, False])
async def test_a_local_object_that_is_nested_without_end_is_refused_before_the_training(is_cyclic):
    local = inner = {}
    for _ in range(1 if is_cyclic else 5000):
        inner["next"] = inner = {}
    if is_cyclic:
        inner["next"] = local

    async def program(group, number):
        async for _ in group.rounds({"w": np.zeros(2)}, 1, local=[local]):
            pytest.fail("it trains")

    for outcome in await Hosts(3).run(program):
        assert isinstance(outcome, ConfigError) and "local[0] contains itself" in str(outcome)
