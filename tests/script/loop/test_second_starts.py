"""A second start in each topology, on virtual time. tests/end_to_end/test_second_start.py has real processes."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import PolicyError
from p2pfl.script.loop.last_start import mark_ended, own_runs
from tests.peer_protocol.members import all_of, as_after_a_kill
from tests.script.course_backend.embedded import SERVER, SITES, TOPOLOGIES

pytestmark = pytest.mark.slow
everywhere = pytest.mark.parametrize("topology", TOPOLOGIES)
ROUNDS, LATE = 3, 3


class Sites:
    """Each start has a new node. The script adds its rate to the model in each round."""

    def __init__(self, topology, folder, monkeypatch):
        self.topology, self.folder, self.monkeypatch = topology, folder, monkeypatch
        self.network = p2pfl.MemoryNetwork(seed=1, latency_ms=5)
        self.numbers = range(SITES + (topology == "star"))
        self.options = {}
        self.fails = {}  # by site: the round, "behind" the loop, or at the "end"
        self.ending = "count"
        self.rate = 1
        as_after_a_kill()

    def start(self, number, **options):
        return asyncio.create_task(self._process(number, self.options | options))

    async def run(self, **options):
        return await outcomes([self.start(each, **options) for each in self.numbers])

    def change_rate(self, rate):
        self.rate = rate
        self.monkeypatch.setattr("p2pfl.script.loop.starts.own_arguments", lambda: ["--rate", str(rate)])

    async def _process(self, number, options):
        folder = self.folder / str(number)
        peers = [f"node{each}" for each in ([SERVER] if self.topology == "star" else range(SITES))]
        async with p2pfl.Node(transport=self.network.transport(), listen=f"node{number}", folder=folder) as node:
            options = {**TOPOLOGIES[self.topology], "folder": folder, **options}
            if number == SERVER:
                return await p2pfl.Group(node, **options | {"may_be_left_out": False}).serve()
            async with p2pfl.Group(node, peers=peers, **options) as group:
                return await self._train(group, number)

    async def _train(self, group, number):
        rounds = group.rounds(np.zeros(2, np.float32), ROUNDS if self.ending == "count" else 100)
        async for round in rounds:
            self._reach(group, number, round.number)
            round.state += self.rate
            await round.average()
            if round.number + 1 == ROUNDS and self.ending == "break":
                break
            if round.number + 1 == ROUNDS and self.ending == "finish":
                await group.finish()
        await group.sum(1, name="rows")
        self._reach(group, number, "behind")
        await group.sum(1, name="done")
        self._reach(group, number, "end")
        return pytest.approx(float(rounds.state[0]), abs=0.01)

    def _reach(self, group, number, point):
        if self.fails.get(number) == point:
            del self.fails[number]
            if isinstance(point, int):  # after a goodbye, a star would take the site for retired, and owe it nothing
                self.network.kill(group.node.id)
            raise ZeroDivisionError


async def outcomes(tasks):
    """Returns the result or the error of each site, and then of the server."""
    await asyncio.wait(tasks, timeout=3000)
    return [task.exception() or task.result() for task in tasks]


def is_stop(outcome):
    return isinstance(outcome, PolicyError) and outcome.rules == ("changed_run",) and 'run="NAME"' in str(outcome)


def end_normally():
    mark_ended(own_runs)
    own_runs.clear()


@pytest.fixture
def sites(topology, tmp_path, monkeypatch):
    return Sites(topology, tmp_path, monkeypatch)


@pytest.mark.parametrize("ending", ["count", "break", "finish"])
@everywhere
async def test_only_a_kill_or_the_word_gives_a_second_start_the_old_model(sites, ending):
    sites.ending = ending
    assert (await sites.run())[:SITES] == [3] * SITES
    sites.rate = 2  # as from new data, of which no argument tells
    assert all(map(is_stop, await sites.run())), "this very process"
    as_after_a_kill()
    assert (await sites.run())[:SITES] == [3] * SITES
    end_normally()
    assert all(map(is_stop, await sites.run()))
    assert (await sites.run(accept="changed_run"))[:SITES] == [3] * SITES
    assert (await sites.run(run="second"))[:SITES] == [6] * SITES


@pytest.mark.parametrize("ending", ["count", "break", "finish"])
@everywhere
async def test_a_site_that_has_failed_behind_its_loop_resumes_only_unchanged_and_the_others_wait(sites, ending):
    sites.ending = ending
    sites.options = {"patience": 1000}
    sites.fails[1] = "behind"
    tasks = [sites.start(number) for number in sites.numbers]
    with pytest.raises(ZeroDivisionError):
        await tasks[1]
    with sites.monkeypatch.context() as sites.monkeypatch:
        sites.change_rate(2)
        as_after_a_kill()
        with pytest.raises(PolicyError, match="--rate 2") as raised:
            await sites.start(1)
    assert is_stop(raised.value)
    await asyncio.sleep(200)
    assert not any(task.done() for task in tasks if task is not tasks[1])
    as_after_a_kill()
    tasks[1] = sites.start(1)
    assert (await outcomes(tasks))[:SITES] == [3] * SITES


@pytest.mark.parametrize("ending", ["count", "finish"])
@everywhere
async def test_an_exit_with_the_code_0_within_the_group_is_a_normal_end(sites, ending):
    sites.ending = ending
    sites.fails[1] = "end"  # the group cannot tell this error from `sys.exit(0)`
    assert isinstance((await sites.run())[1], ZeroDivisionError)
    end_normally()
    assert is_stop((await sites.run())[1])


@everywhere
async def test_the_stop_first_serves_a_site_that_has_missed_the_end_and_was_mended(sites):
    if sites.topology != "ring":
        sites.options = {"may_be_left_out": True}
    sites.fails[LATE] = 1
    first = await sites.run()
    assert first[:LATE] == [3] * LATE and isinstance(first[LATE], ZeroDivisionError)
    mark_ended([home for home in own_runs if not home.is_relative_to(sites.folder / str(LATE))])
    own_runs.clear()
    sites.change_rate(2)
    late = sites.start(LATE)
    await asyncio.sleep(100)
    assert not late.done()
    with pytest.raises(PolicyError) as raised:
        await sites.start(SERVER if sites.topology == "star" else 0)
    assert is_stop(raised.value)
    async with asyncio.timeout(300):
        assert await late == 3


@pytest.mark.parametrize("topology", ["peers"])
async def test_a_late_site_gets_all_folds_from_a_script_that_is_stopped_in_the_first(sites):
    async def folds(number, pause=0):
        models = []
        for name in "ab":
            models.append(await sites.start(number, run=name, may_be_left_out=True))
            await asyncio.sleep(pause)
        return models

    sites.options = {"patience": 1}
    assert await all_of(*map(folds, range(LATE)), seconds=3000) == [[3, 3]] * LATE
    end_normally()
    late = asyncio.create_task(folds(LATE, pause=200))
    await asyncio.sleep(100)
    with pytest.raises(PolicyError, match="changed_run"):
        await folds(0)
    async with asyncio.timeout(1000):
        assert await late == [3, 3]
