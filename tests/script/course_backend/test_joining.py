"""Sites join a star and retire from it while it runs."""

import asyncio
import logging
from collections import defaultdict
from contextlib import asynccontextmanager

import numpy as np
import pytest

import p2pfl
from p2pfl.course.runs.script_folders import course_home
from p2pfl.errors import ConfigError
from p2pfl.script.course_backend.run import course
from p2pfl.script.simulation.wiring import signer_of
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.left_out import OWN, store_left_out

pytestmark = pytest.mark.slow
SERVER = -1
TRAINING_SECONDS = 4
either_way = pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])


def now():
    return asyncio.get_running_loop().time()


class Star:
    """Site i adds i + 1 to the model, with the weight i + 1. It pools that number before and after each mean."""

    def __init__(self, folder, sites, count=None, **options):
        self.folder = folder
        self.count = count
        self.options = {"topology": "star", "sites": sites, "may_be_left_out": True, **options}
        self.network = p2pfl.MemoryNetwork(seed=0, latency_ms=10)
        self.numbers = {signer_of(0, index).peer_id: index + 1 for index in range(8)}
        self.tasks = {}
        self.groups = {}
        self.means = {}  # By round: the time at which a site has first got it, and its sites.
        self.rounds = defaultdict(list)  # The rounds that each site has ended.

    @asynccontextmanager
    async def running(self):
        try:
            await self.start(SERVER, *range(self.options["sites"]))
            yield self
        finally:
            await self.stop(*self.tasks)

    async def start(self, *indexes, **options):
        for index in indexes:
            self.tasks[index] = asyncio.create_task(self._live(index, {**self.options, **options}))
            await asyncio.sleep(0.01)  # The seats are given in the order of arrival.

    async def stop(self, *indexes, kills=False):
        tasks = [self.tasks.pop(index) for index in indexes]
        for index, task in zip(indexes, tasks, strict=True):
            if kills:
                self.network.kill(signer_of(0, index).peer_id)
            task.cancel()
        await asyncio.wait(tasks)

    async def go_on(self, rounds=2):
        """Wait for so many further means. Returns the sites of the last."""
        wanted = len(self.means) + rounds
        async with asyncio.timeout(1000):
            while len(self.means) < wanted:
                await asyncio.sleep(0.5)
                for task in filter(asyncio.Task.done, self.tasks.values()):
                    task.result()
        return self.means[max(self.means)][1]

    def waits(self):
        """The times by which rounds have taken much longer than their training."""
        gaps = np.diff([time for time, _ in self.means.values()]) - TRAINING_SECONDS
        return gaps[gaps > 2 * TRAINING_SECONDS].tolist()

    async def _live(self, index, options):
        name = "server" if index == SERVER else f"site-{index}"
        async with p2pfl.Node(transport=self.network.transport(signer=signer_of(0, index)), listen=name) as node:
            if index == SERVER:
                return await p2pfl.Group(
                    node, folder=self.folder / name, **options | {"may_be_left_out": False}
                ).serve()
            async with p2pfl.Group(node, peers="server", folder=self.folder / name, **options) as group:
                self.groups[index] = group
                return await self._train(group, index)

    async def _train(self, group, index):
        assert group.index == index < group.size
        await self._pool(group, index)
        rounds = group.rounds(np.zeros(2, np.float32), self.count)
        async for round in rounds:
            start = round.state.copy()
            round.state[:] += index + 1
            await asyncio.sleep(TRAINING_SECONDS)
            await self._pool(group, index)
            await round.average(index + 1)
            numbers = np.array([self.numbers[each] for each in group.contributors])
            if len(numbers):
                assert np.allclose(round.state, start + (numbers**2).sum() / numbers.sum(), atol=1e-3)
                self.means.setdefault(round.number, (now(), set((numbers - 1).tolist())))
            await self._pool(group, index)
            self.rounds[index].append(round.number)
        await self._pool(group, index)
        return rounds.state

    async def _pool(self, group, index):
        assert await group.sum(index + 1, name="numbers") == sum(self.numbers[each] for each in group.contributors)


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])
async def test_a_site_joins_another_retires_and_nobody_waits_or_warns(masked, tmp_path, caplog):
    async with Star(tmp_path, 3, masked=masked).running() as star:
        assert await star.go_on(1) == {0, 1, 2}
        assert star.groups[0].size == 3
        await star.start(3, sites=4)
        assert await star.go_on() == {0, 1, 2, 3}
        await asyncio.sleep(1)
        assert len(star.groups[0].contributors) == star.groups[0].size == 4
        await star.stop(0)
        assert await star.go_on() == {1, 2, 3}
        await star.start(0)
        assert await star.go_on() == {0, 1, 2, 3}
        assert not star.waits() and not warnings_in(caplog)


@either_way
@pytest.mark.parametrize("moment", [0, 0.07, 0.14, 0.28, 0.42, 2])
async def test_that_holds_at_any_moment_of_a_round(masked, moment, tmp_path, caplog):
    async with Star(tmp_path, 3, masked=masked).running() as star:
        await star.go_on(2)
        period = star.means[1][0] - star.means[0][0]
        await asyncio.sleep(star.means[1][0] + 2 * period - moment - now())
        await star.start(3)
        assert await star.go_on(3) == {0, 1, 2, 3}
        await asyncio.sleep(star.means[max(star.means)][0] + 2 * period - moment - now())
        await star.stop(1)
        assert await star.go_on(3) == {0, 2, 3}
        await star.start(1)
        await star.go_on()
        await asyncio.sleep(star.means[max(star.means)][0] + 2 * period - moment - now())
        await star.stop(2)  # It is deployed anew.
        await star.start(2)
        assert await star.go_on(3) == {0, 1, 2, 3}
        assert not star.waits() and not warnings_in(caplog)


@either_way
async def test_a_loop_with_a_count_ends_for_a_newcomer_and_does_not_wait_for_a_retired_site(masked, tmp_path, caplog):
    async with Star(tmp_path, 3, count=6, masked=masked).running() as star:
        await star.go_on(1)
        await star.start(3)
        await star.go_on()
        await star.stop(0)
        *_, one, two, three = [await task for task in star.tasks.values()]
        assert np.array_equal(one, two) and np.array_equal(two, three)
        assert now() < star.means[5][0] + 10
        # As among peers, a loop with a count says whom its results lack.
        assert all("not every site was counted" in each or "lacks" in each for each in warnings_in(caplog))


@either_way
async def test_restarts_keep_the_newcomer_and_do_not_wait_for_a_retired_site(masked, tmp_path):
    async with Star(tmp_path, 3, masked=masked).running() as star:
        await star.go_on(1)
        await star.start(3, sites=4)
        await star.go_on()
        await star.stop(3, kills=True)
        await star.start(3)
        assert await star.go_on() == {0, 1, 2, 3}
        await star.stop(0)
        await star.go_on()
        await star.stop(SERVER, kills=True)
        await star.start(SERVER)
        assert await star.go_on() == {1, 2, 3}
        await star.stop(1, 2, 3)
        await star.stop(SERVER)
        await star.start(SERVER, 3, 2, 1, 4, sites=5)
        assert await star.go_on(3) == {1, 2, 3, 4}
        assert max(star.waits(), default=0) < 20


async def test_sites_that_all_stop_wait_for_each_other_when_they_return(tmp_path):
    async with Star(tmp_path, 3, masked=False).running() as star:
        await star.go_on(1)
        await star.stop(0, 1, 2)
        await star.start(0)
        await asyncio.sleep(15)
        await star.start(1, 2)
        await star.go_on()
        assert all(sites == {0, 1, 2} for _, sites in star.means.values())


async def test_a_newcomer_that_enters_a_round_does_not_outrun_a_slow_site(tmp_path):
    class Uneven(Star):
        async def _pool(self, group, index):
            await asyncio.sleep(10 * (index == 0))

    async with Uneven(tmp_path, 2, masked=False).running() as star:
        await star.go_on(1)
        await star.start(2)
        assert await star.go_on(1) == {0, 1, 2}


@pytest.mark.parametrize("seconds", [2, 4.2], ids=["training", "call"])
async def test_a_newcomer_ends_the_wait_of_too_few_sites(seconds, tmp_path):
    async with Star(tmp_path, 3).running() as star:
        await star.go_on(1)
        await asyncio.sleep(star.means[0][0] + seconds - now())
        await star.stop(0)
        await asyncio.sleep(500)
        await star.start(3)
        assert await star.go_on() == {1, 2, 3}


async def test_a_newcomer_gets_the_models_and_adds_once_it_consents(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(ConsentExchange, "_next_look", property(lambda self: now() + 1))  # as on a host
    async with Star(tmp_path, 3, may_be_left_out=False).running() as star:
        await star.go_on(1)
        await star.start(3)
        assert await star.go_on(3) == {0, 1, 2}
        assert len(star.rounds[3]) >= 2
        store_left_out(course_home(tmp_path / "site-3", ""), OWN)
        assert await star.go_on() == {0, 1, 2, 3}
        await star.stop(3)
        assert await star.go_on() == {0, 1, 2}
        [warning] = warnings_in(caplog)
        assert "adds nothing" in warning and not star.waits()


@either_way
async def test_a_crash_costs_one_wait(masked, tmp_path):
    async with Star(tmp_path, 4, masked=masked).running() as star:
        await star.go_on(1)
        await star.stop(3, kills=True)
        assert await star.go_on(5) == {0, 1, 2}
        [seconds] = star.waits()
        assert seconds < 40


async def test_a_site_beyond_the_last_seat_is_refused_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(course, "MOST_MEMBERS", 2)
    async with Star(tmp_path, 2, masked=False).running() as star:
        await star.start(2)
        with pytest.raises(ConfigError, match=r"all 2 seats are taken.*gone="):
            async with asyncio.timeout(3):
                await star.tasks[2]
