"""The soak benchmark in small: processes are killed every few seconds, and a course comes to its end all the same.

And what it cannot show, since it starts all again at once: who comes back when the others are through.
"""

import asyncio
from pathlib import Path

import pytest

from tests.benchmarks import endurance
from tests.benchmarks.soak import Ordeal, endure, problems
from tests.chaos.cluster import cluster
from tests.chaos.record import undisturbed
from tests.end_to_end.process import launch

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


@pytest.mark.parametrize(("name", "rounds"), [("fedavg", 40), ("dpsgd", 60)], ids=["fedavg", "dpsgd"])
async def test_a_course_comes_through_kills(name: str, rounds: int, tmp_path: Path) -> None:
    ordeal = Ordeal(name, clients=3, seconds=5.0, rounds=rounds)
    outcome = await endure(ordeal, tmp_path)
    assert outcome.kills >= 1
    assert problems(ordeal, outcome, await asyncio.to_thread(undisturbed, ordeal.course, ordeal.rounds)) == []


async def test_stops_and_cuts_change_no_model(tmp_path: Path) -> None:
    plan = [("client-1", endurance.Fault("stop", 0.5)), ("hub", endurance.Fault("cut", 0.5))]
    found = await endurance.endure(tmp_path, plan, 3, 1.0, launch)
    assert found.same_models and found.counted == 1 and found.rounds > len(plan)


@pytest.mark.smoke
def test_a_fault_costs_what_rounds_take_longer_than_usual() -> None:
    assert endurance.costs([0, 1, 2, 6, 7, 8, 10, 11], struck=[2.5, 8.5]) == [3, 1]


STRAGGLER = """
[course]
name = "dpsgd"
rounds = 40
rejoin_seconds = 1
[topology]
n = 3
family = "full"
"""


async def test_who_was_killed_plays_to_the_end_although_the_others_are_through(tmp_path: Path) -> None:
    async with cluster(tmp_path, STRAGGLER) as nodes:
        await (await nodes.start_hub()).row("node")
        a, b = await nodes.start("a"), await nodes.start("b")
        await b.row("round", round=5)
        await nodes.kill("b")
        assert [await running.end() for running in (nodes.hub, a)] == [0, 0]
        again = await nodes.restart("b")
        last = (await again.row("resumed"))["round"]
        assert last >= 4
        assert (await again.row("round"))["round"] == last + 1
        assert await again.end() == 0
        assert again.rows[-1]["metrics"]["accuracy"] > 0.8
