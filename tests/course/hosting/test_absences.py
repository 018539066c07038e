"""The hosts of a masked course wait for a missing one, until it returns or their operators leave it out."""

import asyncio
from contextlib import asynccontextmanager, suppress

import orjson
import pytest

from p2pfl.course.config import course_text
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.verdict.pooling import MetricsPool
from p2pfl.node.events import RoundEnded
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.absences.left_out import store_left_out
from tests.course.hosting.kit import course, patients
from tests.end_to_end.process import places
from tests.node.kit import Log

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
VICTIM = 3
OTHERS = (0, 1, 2)
EXACT = "--single-rows"  # a site holds out too few rows to pool a verdict in groups


async def until(condition):
    while not condition():  # noqa: ASYNC110 - several nodes are watched
        await asyncio.sleep(0.05)


class Hosts:
    """Four hosts that all train, with their folders and keys in `base`."""

    def __init__(self, base, **settings):
        self.base, self.nodes, self.tasks, self.events = base, {}, {}, []
        self.address = ":0"
        for seat in range(4):
            patients(base / f"{seat}.csv", 100)
        settings = {"privacy": "secagg", "server_trains": True, "rounds": 3, "rejoin_seconds": 1.0, **settings}
        config = course(str(base / "0.csv"), course=settings, metrics={"pooled": True}, data={"prepare": "together"})
        (base / "course.toml").write_text(course_text(config))

    async def start(self, seat, *more):
        own = ["--course", str(self.base / "course.toml"), "--listen", self.address]
        if seat:
            own = ["--peers", self.nodes[0].addresses[0], "--listen", ":0", "--seat", str(seat)]
            own += ["--data.source", str(self.base / f"{seat}.csv")]
        host = TrainerNode(*host_command([*own, "--name", f"site{seat}", *places(self.base / str(seat)), *more]))
        self.nodes[seat] = host.node
        Log(host.node).events = self.events
        self.tasks[seat] = asyncio.create_task(host.run())
        await until(lambda: seat or host.node.seat is not None or self.tasks[seat].done())

    async def stop(self, seat):
        task = self.tasks.pop(seat)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    def folder(self, seat):
        return self.base / f"{seat}/runs/run"

    async def ended(self):
        """The number of sites in each round, and the rows of the pooled verdict."""
        for task in self.tasks.values():
            await task
        rounds = {each.round: each.participants for _, each in self.events if isinstance(each, RoundEnded)}
        verdict = orjson.loads((self.folder(0) / "report.json").read_bytes())["verdict"]
        return [*rounds.values()], verdict["quality"]["rows"]

    @asynccontextmanager
    async def running(self):
        try:
            async with asyncio.timeout(90):
                yield self
        finally:
            for seat in [*self.tasks]:
                await self.stop(seat)


@pytest.fixture
def second_round(monkeypatch):
    """An event that is set when the victim is first asked for round 2. It never answers that request."""
    is_asked, made_update = asyncio.Event(), PledgedTrainer.made_update

    async def held(self, node, round, *given):
        if node.seat == VICTIM and round == 1 and not is_asked.is_set():
            is_asked.set()
            await asyncio.Future()
        return await made_update(self, node, round, *given)

    monkeypatch.setattr(PledgedTrainer, "made_update", held)
    return is_asked


@pytest.mark.parametrize(
    ("coordinator", "way", "sizes"),
    [
        ("fixed", "restart", [4, 4, 4]),
        ("fixed", "leave-out", [4, 3, 3]),
        ("fixed", "consent", [4, 3, 3]),
        ("elect", "gone", [4, 3, 3]),
    ],
)
async def test_the_ways_on_without_a_host(tmp_path, second_round, coordinator, way, sizes):
    async with Hosts(tmp_path, coordinator=coordinator).running() as hosts:
        for seat in range(4):
            await hosts.start(seat, *["--may-be-left-out"] * (seat == VICTIM and way == "consent"))
        await second_round.wait()
        victim = hosts.nodes[VICTIM].id
        assert all(victim in exchange_of(hosts.nodes[seat]).rule.stance.founders for seat in OTHERS)
        await hosts.stop(VICTIM)
        for seat in () if way == "consent" else OTHERS:
            await until(lambda seat=seat: exchange_of(hosts.nodes[seat]).awaited)
            assert f"p2pfl leave-out {hosts.folder(seat)} site3" in str(exchange_of(hosts.nodes[seat]).awaited)
        if way == "restart":
            await hosts.start(VICTIM)
        for seat in OTHERS if way == "leave-out" else ():
            store_left_out(hosts.folder(seat), victim)
        if way == "gone":
            store_left_out(hosts.folder(0), victim)
            store_left_out(hosts.folder(1), victim)
            await hosts.stop(2)
            await hosts.start(2, "--gone", victim[:10])
        assert (await hosts.ended())[0] == sizes


async def test_the_joint_preparation_and_the_first_round_wait_for_a_late_host(tmp_path):
    async with Hosts(tmp_path, min_clients=3).running() as hosts:
        for seat in OTHERS:
            await hosts.start(seat, EXACT)
        await until(lambda: any("1 more site" in what for what, _ in hosts.nodes[0].waits()))
        await hosts.start(VICTIM, EXACT)
        assert await hosts.ended() == ([4, 4, 4], 80)


async def test_peers_pool_no_verdict_without_a_host_that_has_not_consented(tmp_path, monkeypatch):
    pooled, refusals = MetricsPool._pooled, []

    async def leaving(self, judge):
        if judge.seat == VICTIM:
            await self._node.stop()
            raise asyncio.CancelledError
        refusals.append(await pooled(self, judge))
        return refusals[-1]

    monkeypatch.setattr(MetricsPool, "_pooled", leaving)
    async with Hosts(tmp_path, coordinator="elect", rounds=1).running() as hosts:
        for seat in range(4):
            await hosts.start(seat, EXACT)
        for seat in OTHERS:
            await hosts.tasks[seat]
    assert [each.quality for each in refusals] == [None] * 3
