"""Courses in which one node hangs, crawls, or comes and goes. They run on virtual time, with the default settings."""

import asyncio
from contextlib import suppress
from itertools import pairwise
from random import Random

import pytest

from p2pfl.consensus.events import LeaderElected, LeaderStalled
from p2pfl.journal.journal import Journal
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.rounds.client_events import RoundMissed
from p2pfl.rounds.election.term_leader import TermLeader
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.client import Outbox
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.faults.nemesis import Partition
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import Peers, peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
HOURS = 6 * 3600.0
FIXED = {"coordinator": "fixed"}
MASKED = {"privacy": "secagg"}


@pytest.fixture
def course(monkeypatch):
    """Makes `n` nodes whose training takes `seconds(seat, round)`."""
    fit = Learner.fit

    def make(seconds=lambda seat, round: 1.0, n=5, name="fedavg", tables=None, **settings):
        async def timed(learner, params, round, **options):
            await asyncio.sleep(seconds(learner.seat, round))
            return await fit(learner, params, round, **options)

        monkeypatch.setattr(Learner, "fit", timed)
        small = {"train": {"steps": 1}, "model": {"name": "logistic"}, "data": {"subsample": 0.1}}
        return peers(name, n, small | (tables or {}), **{"rounds": 6, "evaluate": "none", **settings})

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


@pytest.mark.pairings
@pytest.mark.parametrize("seat", [0, 3])
@pytest.mark.parametrize(
    ("settings", "limit"), [({}, 60), ({"privacy": "secagg"}, 60), ({"coordinator": "fixed"}, 300)]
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


@pytest.mark.smoke
@pytest.mark.parametrize("settings", [{}, {"privacy": "secagg"}])
def test_a_leader_whose_device_hangs_costs_one_wait(course, monkeypatch, settings):
    async def measure(leader, params, round):
        await asyncio.sleep(HOURS if leader._learner.seat == 0 and round >= 3 else 0)
        return {}

    monkeypatch.setattr(TermLeader, "_measure", measure)
    run = course(lambda seat, round: HOURS if seat == 0 and round >= 3 else 1.0, **settings).run()
    assert updates(run) == [5, 5, 5, 4, 4, 4]
    assert 60 < sum(gaps(run)) < 80
    assert leaders(run) == [0, 1]


@pytest.mark.pairings("settings1-0-3600")
@pytest.mark.parametrize(("hung", "limit"), [(0, 3600), (1, 300)])
@pytest.mark.parametrize("settings", [{}, FIXED])
def test_a_training_has_more_time_in_the_first_two_rounds(course, hung, limit, settings):
    run = course(lambda seat, round: HOURS if (seat, round) == (0, hung) else 1.0, n=3, rounds=2, **settings).run()
    assert updates(run)[hung] == 2
    assert limit < ends(run)[hung] < limit + 10


@pytest.mark.pairings
@pytest.mark.parametrize("seat", [0, 3])
@pytest.mark.parametrize("settings", [{}, FIXED])
def test_a_peer_that_is_steadily_slower_keeps_contributing(course, seat, settings):
    run = course(lambda at, round: 90.0 if at == seat else 1.0, rounds=3, **settings).run()
    assert updates(run) == [5] * 3
    assert [(event.seat, event.pace) for event in run.told(PeerPaceChanged)] == [(seat, "slow")]
    assert leaders(run) == ([] if settings else [0])
    assert not run.troubles


@pytest.mark.pairings
@pytest.mark.parametrize("settings", [{}, FIXED])
@pytest.mark.parametrize(
    ("own", "others", "limit"),
    [([1, 1], 40, 400), ([1, 50, 1], 1, 500), ([1, 200] + [1] * 20, 1, 400)],
    ids=["the others' time", "its recent time", "its longest time"],
)
def test_a_site_has_the_longest_of_its_limits(course, own, others, limit, settings):
    def seconds(seat, round):
        if round == len(own):
            return HOURS if seat == 2 else others
        return own[round] if seat == 2 else 1

    run = course(seconds, 3, rounds=len(own) + 1, **settings).run()
    assert updates(run) == [3] * len(own) + [2]
    assert gaps(run)[-1] == pytest.approx(others + limit, abs=10)


@pytest.mark.parametrize(
    "settings",
    [
        {"tables": {"compress": {"up": {"select": "top-k", "memory": "ef21"}}}},
        {"name": "fedbuff", "rounds": 12},
        {"name": "fedasync", "rounds": 24},
    ],
    ids=["ef21", "fedbuff", "fedasync"],
)
def test_ef21_and_asynchronous_servers_give_up_no_training(course, settings):
    trainings = []

    def seconds(seat, round):
        trainings.append(seat)
        return 450.0 if seat == 2 and trainings.count(2) == 3 else 30.0

    run = course(seconds, 3, server_trains=False, **FIXED, **settings).run()
    assert trainings.count(2) > 3
    assert ends(run)[-1] > 450
    assert not run.told(UpdateMissing)


def test_a_deadline_keeps_its_meaning(course):
    run = course(lambda seat, round: 100.0 if (seat, round) == (3, 2) else 1.0, rounds=3, deadline_seconds=110).run()
    assert updates(run) == [5] * 3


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


# -- late answers and stored paces -------------------------------------------------------------------------------------


def with_journals(run: Peers) -> Peers:
    roles = run.world.make_roles
    disks = run.world.disks = {seat: SimulatedDisk(Random(seat)) for seat in range(run.world.n)}
    run.world.make_roles = lambda seat, compute: roles(seat, compute, journal=Journal(disks[seat], "run"))
    return run


async def restart(run: Peers, seats, after_rounds: int, down_seconds: float = 1.0) -> None:
    while len(ends(run)) < after_rounds:  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.5)
    for seat in seats:
        run.world.kill(seat)
    await asyncio.sleep(down_seconds)
    for seat in seats:
        await run.world.restart(seat)


@pytest.mark.parametrize(
    ("settings", "seat", "factor", "missed"),
    [
        full({}, 3, 14, 4), full({}, 3, 30, 19), (MASKED, 3, 14, 3), ({}, 0, 14, 13),
        full(FIXED, 3, 14, 4), (FIXED, 3, 30, 20), full(FIXED, 0, 14, 4), full(FIXED | MASKED, 3, 14, 4),
        (FIXED | MASKED, 0, 14, 4),
    ],
)  # fmt: skip
def test_a_site_that_slows_down_is_back_for_good_after_its_late_answer(course, settings, seat, factor, missed):
    usual = 30.0 if "coordinator" in settings else 6.0
    run = course(
        lambda at, round: usual * (factor if at == seat and round >= 2 else 1), 4, rounds=missed + 5, **settings
    )
    assert updates(with_journals(run).run()) == [4, 4, *[3] * missed, 4, 4, 4]
    is_server = seat == 0 and "coordinator" in settings
    assert len(run.told(RoundMissed, seat)) == len(run.told(RoundMissed)) == (not is_server)


@pytest.mark.parametrize("settings", [MASKED, FIXED | MASKED])
def test_a_slow_site_that_a_sum_needs_keeps_its_work(course, settings):
    run = course(lambda seat, round: 500.0 if seat == 2 and round >= 2 else 1.0, 3, rounds=4, **settings)
    assert updates(with_journals(run).run()) == [3] * 4
    assert max(gaps(run)) < 540


@pytest.mark.parametrize(("settings", "seconds"), [({}, 62), (FIXED, 302), full(MASKED, 62)])
def test_a_long_evaluation_in_every_tenth_round_is_late_once(course, monkeypatch, settings, seconds):
    score = Outbox.score

    async def timed(outbox, round, params):
        await asyncio.sleep(seconds if outbox._learner.seat == 3 and round % 10 == 4 else 0)
        return await score(outbox, round, params)

    monkeypatch.setattr(Outbox, "score", timed)
    run = course(lambda *_: 3.0, rounds=26, evaluate="clients", **settings).run()
    assert [event.round for event in run.told(UpdateMissing)] == [5]
    assert updates(run) == [5] * 5 + [4] + [5] * 20


@pytest.mark.parametrize("settings", [full({}), FIXED])
def test_a_first_request_of_its_kind_has_an_hour_in_any_round(course, monkeypatch, settings):
    score = Outbox.score

    async def timed(outbox, round, params):
        await asyncio.sleep(3000 if outbox._learner.seat == 2 else 0)
        return await score(outbox, round, params)

    monkeypatch.setattr(Outbox, "score", timed)
    run = course(n=3, evaluate="clients", evaluate_every=6, **settings).run()
    assert gaps(run)[-1] > 3000
    assert not run.troubles


@pytest.mark.parametrize("settings", [{}, full(FIXED)])
def test_a_hung_site_is_asked_again_without_another_long_wait(course, settings):
    def seconds(seat, round):
        return 10 * HOURS if seat == 2 and 2 <= round < 20 else 1.0

    pause = 300 if settings else 60
    run = course(seconds, 3, rounds=40, round_seconds=pause, **settings).run()
    first, second = run.told(RoundMissed, 2)
    assert second.seconds < 5 < pause < first.seconds
    assert updates(run)[-3:] == [3] * 3


@pytest.mark.pairings
@pytest.mark.parametrize(
    ("settings", "seats", "limit"), [({}, range(5), 60), (MASKED, range(5), 60), (FIXED, [0], 300)]
)
@pytest.mark.parametrize("hangs_from", [4, 2])
def test_a_restart_gives_a_hung_site_no_new_time(course, settings, seats, limit, hangs_from):
    run = course(lambda seat, round: HOURS if seat == 3 and round >= hangs_from else 1.0, **settings)
    with_journals(run).run(restart(run, seats, after_rounds=4))
    assert updates(run) == [5] * hangs_from + [4] * (6 - hangs_from)
    assert limit < sum(gaps(run)) < limit + 40


def test_the_next_leader_knows_of_a_late_answer(course):
    run = course(lambda seat, round: 70.0 if seat == 3 and round in (2, 9) else 4.0, rounds=10)
    with_journals(run).run(restart(run, [0], after_rounds=7, down_seconds=20))
    assert leaders(run) == [0, 1]
    assert [event.round for event in run.told(RoundMissed)] == [3]
    assert gaps(run)[-1] > 70


@pytest.mark.parametrize(("settings", "writers"), [({}, 3), (FIXED, 1)])
def test_steady_paces_are_written_twice_at_most(course, monkeypatch, settings, writers):
    keep, names = Journal.keep, []

    async def noting(journal, name, state, **options):
        names.append(name)
        await keep(journal, name, state, **options)

    monkeypatch.setattr(Journal, "keep", noting)
    with_journals(course(n=3, rounds=10, **settings)).run()
    assert writers <= names.count("paces") <= 2 * writers


@pytest.mark.parametrize("settings", [{}, FIXED])
def test_a_site_that_misses_a_deadline_is_told(course, settings):
    run = course(lambda *at: 9.0 if at == (2, 1) else 1.0, 3, rounds=3, deadline_seconds=5, **settings).run()
    assert updates(run) == [3, 2, 3]
    assert [event.round for event in run.told(RoundMissed, 2)] == [2]


@pytest.mark.pairings
@pytest.mark.parametrize(("settings", "grace"), [({}, 5), (FIXED, 30)])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_dead_or_frozen_site_costs_its_grace_period(course, monkeypatch, settings, grace, is_frozen):
    async def fail():
        while len(ends(run)) < 4:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        await Partition(0, 0, (3,)).begin(run.world) if is_frozen else run.world.kill(3)
        await asyncio.sleep(grace + 10)
        await (Partition(0, 0, (3,)).end(run.world) if is_frozen else run.world.restart(3))

    monkeypatch.setattr(Node, "pauses", is_frozen)
    run = course(rounds=40, **settings)
    assert grace <= max(gaps(run.run(fail()))) < grace + 5
    assert (updates(run)[4], updates(run)[-1]) == (4, 5)


@pytest.mark.parametrize("settings", [{}, FIXED])
def test_a_frozen_site_has_until_the_deadline(course, monkeypatch, settings):
    async def freeze():
        while len(ends(run)) < 4:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        await Partition(0, 0, (3,)).begin(run.world)
        await asyncio.sleep(22)
        await Partition(0, 0, (3,)).end(run.world)

    monkeypatch.setattr(Node, "pauses", True)
    run = course(rounds=10, deadline_seconds=20, **settings)
    assert gaps(run.run(freeze()))[3] == pytest.approx(20, abs=1)
    assert updates(run)[4] == 4


# -- a leader without progress -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("owner", "name"), [(TermLeader, "_measure"), (TermLeader, "_ask"), (TrainingPeer, "_keep_vote")]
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


def test_work_that_is_long_at_every_leader_gets_done(course, monkeypatch):
    async def measure(leader, params, round):
        await asyncio.sleep(100 if round in (3, 5) else 0)
        return {}

    monkeypatch.setattr(TermLeader, "_measure", measure)
    run = course().run()
    assert leaders(run) == [0, 1]
    assert not run.troubles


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


@pytest.mark.pairings
@pytest.mark.parametrize("seat", [0, 3])
@pytest.mark.parametrize("how", ["killed", "silent", "frozen"])
def test_a_peer_that_comes_and_goes_leaves_the_others_four_fifths_of_their_rounds(course, monkeypatch, seat, how):
    monkeypatch.setattr(Node, "pauses", how == "frozen")  # then no link ends by itself
    share = rounds_within(course(n=4, rounds=1000, privacy="secagg"), 120, seat, how)
    assert share >= 0.8


@pytest.mark.parametrize("how", [full("killed"), "frozen"])
def test_a_fixed_server_soon_stops_waiting_for_a_client_that_comes_and_goes(course, monkeypatch, how):
    monkeypatch.setattr(Node, "pauses", how == "frozen")
    share = rounds_within(course(n=4, rounds=1000, coordinator="fixed"), 360, 3, how)
    assert share >= 0.8


def test_another_rejoin_time_than_the_default_is_always_waited_out(course):
    run = course(rounds=1000, rejoin_seconds=40)
    assert rounds_within(run, 72, 3, "killed") < 0.3
    assert set(updates(run)) == {5}
