"""A masked step waits for seven round trips, and the leader hears only of work that takes a while."""

import asyncio

import numpy as np
import pytest

from p2pfl.node.spread import spreader
from p2pfl.peer_protocol.calls.reporter import StatusReporter
from p2pfl.peer_protocol.calls.steps import StepLeader
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow
LATENCY = 0.05


@pytest.mark.parametrize(
    ("members", "spread_from"),
    [(4, None), (6, 4), (32, None)],
    ids=["few", "enough to spread", "many"],
)
async def test_a_masked_step_takes_seven_round_trips(monkeypatch, members, spread_from):
    if spread_from is not None:
        monkeypatch.setattr(spreader, "SPREAD_FROM_RECEIVERS", spread_from)

    async def program(group, number):
        clock = asyncio.get_running_loop().time
        await group.sum(1)
        began = clock()
        await asyncio.sleep(0.001)
        await group.sum(1)
        return clock() - began

    seconds = await Hosts(members, latency=LATENCY).run(program)
    assert max(seconds) == pytest.approx(7 * 2 * LATENCY, abs=LATENCY / 2)


async def test_the_round_of_a_small_model_takes_seven_round_trips():
    async def program(group, number):
        clock = asyncio.get_running_loop().time
        model = np.zeros(10_000, np.float32)  # a course would add it by slices
        starts = []
        async for round in group.rounds(model, 3):
            starts.append(clock())
            model += number
            await round.average()
        return starts[2] - starts[1], clock() - starts[2]

    seconds, last_seconds = zip(*await Hosts(4, latency=LATENCY).run(program), strict=True)
    assert max(seconds) == pytest.approx(7 * 2 * LATENCY, abs=LATENCY / 2)
    # After the last mean, each site asks whether another one has found it spoilt.
    assert max(last_seconds) == pytest.approx(9 * 2 * LATENCY, abs=LATENCY / 2)


@pytest.mark.smoke
async def test_the_leader_hears_of_work_that_takes_a_while(monkeypatch):
    leaders = []
    lead = StepLeader.lead
    monkeypatch.setattr(StepLeader, "lead", lambda steps: leaders.append(steps) or lead(steps))

    async def program(group, number):
        await group.sum(1)
        await asyncio.sleep(4 * LATENCY)
        (leader,) = (each for each in leaders if each.is_followed)
        phases = [report.status.phase for report in leader.members.reports.values()]
        await asyncio.sleep(4 * LATENCY)
        return phases

    assert await Hosts(4, latency=LATENCY).run(program) == [["working"] * 4] * 4


async def test_a_call_with_a_number_is_reported_once(monkeypatch):
    tickets = []
    tell = StatusReporter._tell
    monkeypatch.setattr(StatusReporter, "_tell", lambda *given: tickets.append(given[2].status.ticket) or tell(*given))

    async def program(group, number):
        for step in range(3):
            await group.average(step + number / 10, weight=1)

    await Hosts(4, latency=LATENCY).run(program)
    of_calls = [ticket for ticket in tickets if ticket]
    assert len(of_calls) == len(set(of_calls)) == 12
