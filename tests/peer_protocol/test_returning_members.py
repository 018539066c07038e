"""A member that has restarted, was late or has cancelled a call: when it counts again, and what it is told."""

import asyncio
import math
from contextlib import suppress

import numpy as np
import pytest

from p2pfl import Policy, SumLost
from p2pfl.errors import AggregationAborted
from p2pfl.peer_protocol.calls.masked_steps import MaskedSteps
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.sums.masked.messages import Mask
from tests.peer_protocol.members import Hosts, consenting, once, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def start_all(hosts, program):
    for number in range(len(hosts.addresses)):
        hosts.start(number, program)


@consenting
async def test_a_long_evaluation_at_the_end_of_a_round_costs_means_only_once():
    async def program(group, number):
        counted = []
        async for round in group.rounds({"w": np.zeros(2)}, 9):
            await asyncio.sleep(10)
            await round.average()
            if round.counted:
                counted.append(round.number)
            if number == 3 and round.number in (2, 6):
                await asyncio.sleep(125)
        return counted

    assert (await Hosts(4).run(program))[3] == [0, 1, 2, 5, 6, 7, 8]


@consenting
@pytest.mark.parametrize("killed_after_step", [2, 3], ids=["before the sum", "between the sum and the mean"])
async def test_with_patience_a_restart_costs_a_script_of_bare_calls_no_step(killed_after_step, tmp_path):
    async def program(group, number):
        means = await group.start_from(0.0)
        while means < 2.5:
            await asyncio.sleep(5)
            await group.sum(1)
            await asyncio.sleep(5)
            means = await group.average(means + 1, weight=1)

    hosts = Hosts(4, tmp_path, patience=math.inf)
    start_all(hosts, program)
    await until(lambda: 3 in hosts.groups and hosts.groups[3].step == killed_after_step)
    await hosts.kill(3)
    hosts.start(3, program)
    assert await hosts.outcomes() == [None] * 4
    assert not hosts.told(MeansCounted)


async def test_the_last_call_of_a_dead_process_does_not_end_the_patience_for_its_member(tmp_path):
    async def program(group, number):
        async for round in group.rounds({"w": np.zeros(2)}, 2):
            await asyncio.sleep(1 if number == 2 else 10)
            await round.average()

    hosts = Hosts(3, tmp_path, latency=0.08, masked=False, patience=math.inf)
    start_all(hosts, program)
    await until(lambda: 2 in hosts.groups and hosts.groups[2].step == 1)
    await asyncio.sleep(9)
    hosts.network.kill(hosts.identities[2].peer_id)
    await hosts.kill(2)
    await asyncio.sleep(3)
    hosts.start(2, program)
    assert await hosts.outcomes() == [None] * 3
    assert not hosts.told(MeansCounted)


@consenting
@pytest.mark.smoke
async def test_a_member_that_repeats_its_round_passes_the_earlier_calls_and_is_in_the_mean():
    async def program(group, number):
        timeouts = [1] if number == 3 else []
        async for round in group.rounds({"w": np.zeros(2)}, 1):
            await group.sum(1)
            await asyncio.sleep(0 if number == 3 else 10)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeouts.pop() if timeouts else None):
                    await round.average()
        return round.counted

    assert await Hosts(4).run(program) == [True] * 4


@consenting
async def test_a_member_that_has_cancelled_a_call_and_made_the_next_is_not_called_late():
    async def program(group, number):
        for round in range(2):
            await asyncio.sleep(0 if number == 3 else 10)
            with suppress(TimeoutError):
                async with asyncio.timeout(1 if (number, round) == (3, 1) else None):
                    await group.sum(1)
            await group.average(1.0, weight=1)

    hosts = Hosts(4)
    await hosts.run(program)
    assert hosts.told(MeanMissed) == [MeanMissed("step 3", "cancelled")]


@consenting
async def test_a_member_that_is_late_after_a_round_without_weight_is_told():
    async def program(group, number):
        async for round in group.rounds({"w": np.zeros(2)}, 4):
            await asyncio.sleep(115 if (number, round.number) == (3, 2) else 10)
            await round.average(weight=0 if (number, round.number) == (3, 1) else 1)

    hosts = Hosts(4)
    await hosts.run(program)
    assert hosts.told(MeanMissed) == [MeanMissed("the mean of round 3", "late")]


@consenting
async def test_a_member_that_repeats_a_call_whose_only_sum_was_lost_has_no_other_program(tmp_path, monkeypatch):
    async def program(group, number):
        with suppress(SumLost):
            await group.sum(1, name="lost")
        await asyncio.sleep(10)
        return await group.sum(1, name="next")

    async def lose(_):
        raise AggregationAborted("too few have helped to unmask")

    once(monkeypatch, MaskedSteps, "_outcome", lose)
    hosts = Hosts(4, tmp_path)
    start_all(hosts, program)
    await asyncio.sleep(5)
    await hosts.kill(3)
    hosts.start(3, program)
    assert await hosts.outcomes() == [4] * 4


@consenting
async def test_a_death_during_the_masking_leaves_no_value_in_a_sum_that_its_policy_forbids(tmp_path, monkeypatch):
    ask_stage = StepMembers.ask_stage

    async def with_a_death(members, requests, take):
        if 4 in hosts.tasks and any(isinstance(request, Mask) for request in requests.values()):
            await hosts.kill(4)
        await ask_stage(members, requests, take)

    monkeypatch.setattr(StepMembers, "ask_stage", with_a_death)
    hosts = Hosts(9, tmp_path)
    for number in range(9):
        hosts.start(number, lambda group, n: group.sum(10**n), policy=Policy(min_cohort=8) if number == 3 else None)
    await until(lambda: 4 not in hosts.tasks)
    assert await hosts.outcomes() == [111100111] * 8
    assert hosts.told(MeanMissed) == [MeanMissed("step 1", "policy")]
