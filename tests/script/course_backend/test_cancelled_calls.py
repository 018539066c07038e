"""A deadline ends a mean or a pooled call at some sites, and the group stays usable in each topology."""

import asyncio
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.errors import P2pflError
from p2pfl.script.backend.noise import GroupNoise
from p2pfl.script.stop_checks.training import TrainingChecks
from tests.script.course_backend.users_nodes import OnUsersNodes, new_group, run_sites

pytestmark = pytest.mark.slow
SETTINGS = {
    "peers": {},
    "star": {"topology.family": "star"},
    "plain-star": {"topology.family": "star", "unmasked": True},
    "ring": {"topology.family": "ring", "unmasked": True},
}
ALL = {0, 1, 2, 3}
WHOLE = (1111, True)


everywhere = pytest.mark.parametrize("topology", SETTINGS)


def run(topology, program, **options):
    async def site():
        async with asyncio.timeout(600), new_group(**options) as group:
            return await program(group)

    return run_sites(OnUsersNodes(topology), site, {"nodes": 4, "network.latency_ms": 50, **SETTINGS[topology]})


async def within(seconds, call):
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await call


async def pooled(group, name="loss"):
    """The digits of the sum show whose values are in it."""
    return await group.sum(10**group.index, name=name), group.counted


async def one_round(group):
    async for round in group.rounds(model := np.zeros(4, np.float32), 1):
        model += 1
        await round.average()


async def next_tick():
    await asyncio.sleep(20 - asyncio.get_running_loop().time() % 20)


def with_deadline_on_mean(impatient, seconds, slow=(), in_round=1, pools=True):
    async def program(group):
        results = {}
        rounds = group.rounds(np.zeros(4, np.float32), 3)
        async for round in rounds:
            is_first_try = round.number == in_round and in_round not in results
            await next_tick()
            await asyncio.sleep(8 * (is_first_try and group.index in slow))
            round.state += 1
            await within(seconds if is_first_try and group.index in impatient else None, round.average())
            results[round.number] = await pooled(group) if pools else WHOLE
        return results, float(rounds.state[0])

    return program


def assert_whole(found, topology):
    """Peers make a cancelled mean again, and a site that has waited for it trains further from its own weights."""
    weight = found[0][1] if topology == "peers" else pytest.approx(3, abs=0.01)
    assert found == [(dict.fromkeys(range(3), WHOLE), weight)] * 4


@everywhere
@pytest.mark.parametrize("impatient", [ALL, {1}], ids=["most", "one"])
def test_the_call_after_a_mean_that_most_have_cancelled_has_all_sites(topology, impatient):
    assert_whole(run(topology, with_deadline_on_mean(impatient, 3, slow={2})), topology)


@pytest.mark.parametrize("topology", ["star", "ring"])
@pytest.mark.parametrize("impatient", [{1}, ALL], ids=["one", "all"])
@pytest.mark.parametrize(("seconds", "in_round"), [(0, 0), (0.07, 2), (0.22, 1), (0.37, 1), (0.47, 2)])
def test_so_it_has_at_any_wait_of_any_round(topology, impatient, seconds, in_round):
    assert_whole(run(topology, with_deadline_on_mean(impatient, seconds, in_round=in_round)), topology)


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
def test_the_next_round_may_follow_a_cancelled_mean_at_once(topology):
    assert_whole(run(topology, with_deadline_on_mean(ALL, 3, slow={2}, pools=False)), topology)


@pytest.mark.parametrize("topology", SETTINGS)
@pytest.mark.parametrize(
    "wait", [(TrainingChecks, "check_update"), (GroupNoise, "before_mean")], ids=["check", "guard"]
)
def test_an_update_that_is_cancelled_before_it_has_left_is_never_sent(topology, wait, monkeypatch):
    check = getattr(*wait)

    async def slow_check(*arguments, **options):
        await asyncio.sleep(1)
        return await check(*arguments, **options)

    async def program(group):
        results = {}
        rounds = group.rounds(np.zeros(4, np.float32), 2)
        async for round in rounds:
            is_cancelled = group.index == 1 and not results
            round.state += 1000 if is_cancelled else 1
            await within(0.5 if is_cancelled else None, round.average())
            results[round.number] = await pooled(group)
        return results, float(rounds.state[0])

    monkeypatch.setattr(*wait, slow_check)
    weight = 2.75 if topology == "peers" else 2  # There, the three others train the first round twice.
    assert run(topology, program) == [(dict.fromkeys(range(2), WHOLE), pytest.approx(weight, abs=0.01))] * 4


@everywhere
def test_a_cancelled_call_can_be_made_again(topology):
    async def program(group):
        await group.sum(0)
        if group.index == 0:
            assert await within(5, group.sum(5, name="loss")) is None
        else:
            await asyncio.sleep(10)
        result = await pooled(group)
        await one_round(group)
        return result

    assert run(topology, program) == [WHOLE] * 4


@pytest.mark.parametrize("topology", ["star", "ring"])
@pytest.mark.parametrize("impatient", [{3}, ALL], ids=["one", "all"])
def test_another_call_may_follow_a_cancelled_one(topology, impatient):
    async def program(group):
        await one_round(group)
        await next_tick()
        await asyncio.sleep(10 * (group.index not in impatient))
        await within(0.01 if group.index in impatient else None, group.average(1.0, weight=1))
        return await pooled(group)

    assert run(topology, program, may_be_left_out=True) == [WHOLE] * 4


@everywhere
def test_a_call_that_all_others_have_cancelled_gives_no_site_its_own_value(topology):
    async def program(group):
        async for round in group.rounds(np.zeros(4, np.float32), 1):
            round.state += 1
            await round.average()
            await asyncio.sleep(8 * (group.index == 2))
            try:
                first = await within(None if group.index == 2 else 3, pooled(group, "first"))
            except P2pflError:
                first = None
            second = await pooled(group)
        return first, second

    assert run(topology, program) == [(None, WHOLE)] * 4


@pytest.mark.parametrize("topology", ["star", "ring"])
def test_a_call_that_is_cancelled_while_it_awaits_a_cancelled_mean_takes_its_place(topology):
    async def program(group):
        async for round in group.rounds(np.zeros(4, np.float32), 1):
            await asyncio.sleep(8 * (group.index == 2))
            round.state += 1
            seconds = 1 if group.index == 1 else None
            await within(seconds, round.average())
            first = await within(seconds, pooled(group, "first"))
            second = await pooled(group)
        return first, second

    found = run(topology, program, may_be_left_out=True)
    assert found == [(None if index == 1 else (1101, True), WHOLE) for index in range(4)]
