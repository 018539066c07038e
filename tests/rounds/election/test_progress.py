"""Courses in which one node hangs, crawls, or comes and goes. They run on virtual time, with the default settings."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from p2pfl.consensus.events import LeaderElected, LeaderStalled
from p2pfl.node.events import RoundEnded
from p2pfl.node.node import Node
from p2pfl.node.pace import PeerPaceChanged
from p2pfl.rounds.election.term_leader import TermLeader
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.learner import Learner
from p2pfl.sim.faults.nemesis import Partition
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import Peers, peers
from tests.sweeps import slow

HOURS = 6 * 3600.0


@pytest.fixture
def course(monkeypatch):
    """Makes `n` nodes whose training takes `seconds(seat, round)`."""
    fit = Learner.fit

    def make(seconds=lambda seat, round: 1.0, n=5, **settings):
        async def timed(learner, params, round, **options):
            await asyncio.sleep(seconds(learner.seat, round))
            return await fit(learner, params, round, **options)

        monkeypatch.setattr(Learner, "fit", timed)
        small = {"train": {"steps": 1}, "model": {"name": "logistic"}, "data": {"subsample": 0.1}}
        return peers("fedavg", n, small, **{"rounds": 6, "evaluate": "none", **settings})

    return make


def ends(run: Peers) -> list[float]:
    return [at for at, _, event in run.events if isinstance(event, RoundEnded)]


def gaps(run: Peers) -> list[float]:
    return [later - earlier for earlier, later in pairwise(ends(run))]


def updates(run: Peers) -> list[int]:
    return [event.participants for event in run.told(RoundEnded)]


def leaders(run: Peers, seat: int = 4) -> list[int]:
    return [event.seat for event in run.told(LeaderElected, seat)]


# -- a training that hangs or crawls -----------------------------------------------------------------------------------


@pytest.mark.parametrize("seat", [0, slow(3)])
@pytest.mark.parametrize(
    ("settings", "limit"), [({}, 60), slow({"privacy": "secagg"}, 60), slow({"coordinator": "fixed"}, 300)]
)
def test_a_hung_training_is_waited_for_once_also_at_the_leader(course, seat, settings, limit):
    run = course(lambda at, round: HOURS if at == seat and round >= 2 else 1.0, rounds=12, **settings).run()
    assert updates(run) == [5, 5] + [4] * 10
    assert limit < gaps(run)[1] < limit + 5
    assert sum(gaps(run)[2:]) < 35
    assert [(event.seat, event.pace) for event in run.told(PeerPaceChanged)][:2] == [
        (seat, "slow"),
        (seat, "not awaited"),
    ]
    assert len(run.told(LeaderStalled)) == (seat == 0 and "coordinator" not in settings)


@pytest.mark.parametrize("settings", [{}, slow({"privacy": "secagg"})])
def test_a_leader_whose_device_hangs_costs_one_wait(course, monkeypatch, settings):
    async def measure(leader, params, round):
        await asyncio.sleep(HOURS if leader._learner.seat == 0 and round >= 3 else 0)
        return {}

    monkeypatch.setattr(TermLeader, "_measure", measure)
    run = course(lambda seat, round: HOURS if seat == 0 and round >= 3 else 1.0, **settings).run()
    assert updates(run) == [5, 5, 5, 4, 4, 4]
    assert 60 < sum(gaps(run)) < 80
    assert leaders(run) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("hung", "limit"), [(0, 3600), (1, 300)])
def test_a_training_has_more_time_in_the_first_two_rounds(course, hung, limit):
    run = course(lambda seat, round: HOURS if (seat, round) == (0, hung) else 1.0, n=3, rounds=2).run()
    assert updates(run)[hung] == 2
    assert limit < ends(run)[hung] < limit + 10


@pytest.mark.parametrize("seat", [0, slow(3)])
def test_a_peer_that_is_steadily_slower_keeps_contributing(course, seat):
    run = course(lambda at, round: 90.0 if at == seat else 1.0, rounds=3).run()
    assert updates(run) == [5] * 3
    assert [(event.seat, event.pace) for event in run.told(PeerPaceChanged)] == [(seat, "slow")]
    assert leaders(run) == [0]
    assert not run.troubles


def test_a_deadline_keeps_its_meaning(course):
    run = course(lambda seat, round: 100.0 if (seat, round) == (3, 2) else 1.0, rounds=3, deadline_seconds=110).run()
    assert updates(run) == [5] * 3


@pytest.mark.slow
def test_a_hung_adder_of_a_slice_is_passed_over(course, monkeypatch):
    add = Slicer.add

    async def hanging(slicer, node, request):
        if node.seat == 3 and len(ends(run)) >= 4:
            await asyncio.sleep(HOURS)
        return await add(slicer, node, request)

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(Slicer, "add", hanging)
    run = course()
    assert 120 < sum(gaps(run.run())) < 130
    assert leaders(run) == [0]


# -- a leader without progress -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("owner", "name"), [(TermLeader, "_measure"), slow(TermLeader, "_ask"), slow(TrainingPeer, "_keep_vote")]
)
def test_a_leader_whose_own_work_hangs_is_replaced(course, monkeypatch, owner, name):
    work = getattr(owner, name)

    async def hanging(self, *arguments):
        if self._learner.seat == 0 and len(ends(run)) == 3:
            await asyncio.sleep(70)
        return await work(self, *arguments)

    monkeypatch.setattr(owner, name, hanging)
    run = course(rounds=15)
    assert 60 < max(gaps(run.run())) < 70
    assert leaders(run) == [0, 1]
    assert len(run.told(LeaderStalled, 0)) == 1


@pytest.mark.slow
def test_work_that_is_long_at_every_leader_gets_done(course, monkeypatch):
    async def measure(leader, params, round):
        await asyncio.sleep(100 if round in (3, 5) else 0)
        return {}

    monkeypatch.setattr(TermLeader, "_measure", measure)
    run = course().run()
    assert leaders(run) == [0, 1]
    assert not run.troubles


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "settings"),
    [(lambda seat, round: 400.0 if round == 3 else 1.0, {}), (lambda *_: 1.0, {"round_seconds": 320})],
)
def test_a_leader_that_waits_for_a_good_reason_stays(course, seconds, settings):
    run = course(seconds, n=3, rounds=4, **settings).run()
    assert leaders(run, 2) == [0]
    assert updates(run) == [3] * 4
    assert not run.troubles


# -- a peer that comes and goes ----------------------------------------------------------------------------------------


def rounds_within(run: Peers, seconds: float, seat: int, how: str) -> float:
    """The share of their undisturbed rounds that the others make, while a peer is off for 20 seconds and on for 4."""
    world = run.world

    async def come_and_go():
        while True:
            world.kill(seat) if how == "killed" else await Partition(0, 0, (seat,)).begin(world)
            await asyncio.sleep(20)
            await (world.restart(seat) if how == "killed" else Partition(0, 0, (seat,)).end(world))
            await asyncio.sleep(4)

    async def play():
        running = asyncio.create_task(world.run(lambda *event: run.events.append(event)))
        while len(ends(run)) < 10:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await come_and_go()
        running.cancel()
        await asyncio.wait([running])

    run_virtual(play())
    usual = sum(gaps(run)[:9]) / 9
    return (max(event.round for event in run.told(RoundEnded)) - 10) * usual / seconds


@pytest.mark.slow
@pytest.mark.parametrize("seat", [0, 3])
@pytest.mark.parametrize("how", ["killed", "silent", "frozen"])
def test_a_peer_that_comes_and_goes_leaves_the_others_four_fifths_of_their_rounds(course, monkeypatch, seat, how):
    monkeypatch.setattr(Node, "pauses", how == "frozen")  # then no link ends by itself
    share = rounds_within(course(n=4, rounds=1000, privacy="secagg"), 120, seat, how)
    assert share >= 0.8


@pytest.mark.slow
@pytest.mark.parametrize("how", ["killed", "frozen"])
def test_a_fixed_server_soon_stops_waiting_for_a_client_that_comes_and_goes(course, monkeypatch, how):
    monkeypatch.setattr(Node, "pauses", how == "frozen")
    share = rounds_within(course(n=4, rounds=1000, coordinator="fixed"), 360, 3, how)
    assert share >= 0.8


@pytest.mark.slow
def test_another_rejoin_time_than_the_default_is_always_waited_out(course):
    run = course(rounds=1000, rejoin_seconds=40)
    assert rounds_within(run, 72, 3, "killed") < 0.3
    assert set(updates(run)) == {5}
