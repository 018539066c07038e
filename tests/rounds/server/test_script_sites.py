"""Servers and edges in a script's course, on virtual time. A training takes 10 s, and adds about its seat's number."""

import asyncio
import math
from collections import defaultdict
from random import Random

import pytest

from p2pfl.compute.around import ComputeDecorator
from p2pfl.course.building.script_tables import with_sites
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.errors import ComputeError
from p2pfl.journal.journal import Journal
from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import AggregationFailed, Trouble
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.script_hooks import NoScript, ScriptRole, ScriptTraits
from p2pfl.rounds.server.exclusion import ClientExcluded
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.topology.families import build
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow
MASKED = "secagg+consistency"
BOTH = pytest.mark.parametrize("privacy", ["plain", MASKED])
ALL = [1, 2, 3, 4]


def now():
    return asyncio.get_running_loop().time()


class Script(ComputeDecorator):
    def __init__(self, compute, course, seat):
        super().__init__(compute)
        self.course = course
        self.seat = seat

    async def run(self, job):
        self.course.trained[self.seat].append(job.round)
        await self.course.during(self.seat, job.round)
        await asyncio.sleep(10)
        return FitResult(job.params * 0.5 + self.seat, self.course.weight(self.seat), math.nan, 1)


class Hooks(NoScript):
    def __init__(self, course, seat):
        self.course = course
        self.seat = seat
        self.traits = ScriptTraits(
            owns_training=True,
            has_free_weights=True,
            repeats_rounds=True,
            waits_like_peers=True,
            lifted_limits=course.lifted,
        )

    @property
    def patience(self):
        return self.course.patience

    async def note_mean(self, mean):
        self.course.means[self.seat][mean.round] = mean
        self.course.times[mean.round] = now()

    def note_lost(self, round):
        self.course.lost.append((self.seat, round))


class Scripted(Played):
    patience = 0.0
    lifted = ("exclude_after", "most_examples")

    def __init__(self, sites=4, name="fedavg", weight=lambda seat: 1, rounds=3, **settings):
        algorithm = ALGORITHMS[name]
        graph = build("hierarchy", sites + 3, edges=2) if name == "hierarchical" else build("star", sites + 1)
        super().__init__(algorithm, algorithm.settings(rounds=rounds, evaluate="none", **settings), graph)
        self.world.mortal = True
        self.world.disks = {seat: SimulatedDisk(Random(seat)) for seat in range(graph.n)}
        self.weight = weight
        self.trained = defaultdict(list)
        self.means = defaultdict(dict)
        self.times = {}
        self.lost = []

    async def during(self, seat, round):
        pass

    def roles(self, seat, compute):
        journal = Journal(self.world.disks[seat], "run")
        learner = self.learner(seat, Script(compute, self, seat))
        roles = self.course.play(SeatContext(seat, self.topology, learner, self.settings, journal=journal))
        if (last := journal.last()) is not None:
            roles[0].resume(last.state)
        return *roles, ScriptRole(Hooks(self, seat))

    async def run(self):
        async with asyncio.timeout(5000):
            await super().run()

    async def away(self, seat, since, until=None):
        await asyncio.sleep(since)
        self.world.kill(seat, for_good=until is None)
        if until is not None:
            await asyncio.sleep(until - since)
            await self.world.restart(seat)

    def seats(self, server=0):
        return [sorted(mean.seats) for mean in self.means[server].values()]

    def below(self, edge):
        return sorted(self.topology.union.children(edge))

    def has_trained_once(self):
        return all(rounds == sorted(set(rounds)) for rounds in self.trained.values()) and not self.lost

    def kill_before(self, monkeypatch, stage, seat, seconds):
        """Kill a seat once, in the second round, before this stage of a masked sum that it is in."""
        original = getattr(MaskedSum, stage)
        reached = asyncio.Event()

        async def delayed(session, *arguments):
            if session.round == 1 and seat in session.seats.values() and not reached.is_set():
                reached.set()
                await asyncio.sleep(0.1)
            return await original(session, *arguments)

        async def kill():
            await reached.wait()
            await self.away(seat, 0, seconds)

        monkeypatch.setattr(MaskedSum, stage, delayed)
        return kill()


@BOTH
@pytest.mark.parametrize("name", ["fedavg", "hierarchical"])
@pytest.mark.parametrize("unit", [1e-12, 0.3, 10**14])
def test_any_weights_give_the_weighted_mean(privacy, name, unit):
    course = Scripted(6, name, lambda seat: seat * unit, rounds=1, privacy=privacy).play()
    mean, seats = course.means[0][0], course.trained
    expected = course.model.initial * 0.5 + sum(seat**2 for seat in seats) / sum(seats)
    assert (mean.params - expected).abs().max() < 1e-4
    assert mean.weight / unit == pytest.approx(sum(seats))
    assert not course.told(Trouble)


@pytest.mark.parametrize(("privacy", "total"), [("plain", 6), (MASKED, 9)])
def test_a_chosen_limit_of_weights_holds(privacy, total):
    course = Scripted(weight=lambda seat: seat, rounds=1, privacy=privacy, most_examples=3)
    course.lifted = ()
    assert course.play().means[0][0].weight == pytest.approx(total)


@pytest.mark.parametrize("lifted", [(), ("exclude_after",)])
def test_only_a_chosen_limit_bans_a_site(lifted):
    async def during(seat, round):
        if seat == 1:
            raise ComputeError("out of memory")

    course = Scripted(rounds=4)
    course.lifted = lifted
    course.during = during
    course.play()
    assert bool(course.told(ClientExcluded)) == (3 not in course.trained[1]) == (not lifted)


@pytest.mark.parametrize(
    ("given", "lifted"),
    [
        ({}, ["exclude_after", "most_examples"]),
        ({"exclude_after": 3}, ["most_examples"]),
        ({"most_examples": 5}, ["exclude_after"]),
        ({"secagg": {"most_examples": 5}}, ["exclude_after"]),
    ],
)
def test_limits_are_lifted_unless_they_are_given(given, lifted):
    tables = with_sites({"course": {"name": "fedavg", **given}, "topology": {"family": "star"}}, 4)
    assert ScriptCourse(tables, masked=True).lifted_limits == lifted


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"weights": "equal"},
        {"quorum": 0.75},
        {"name": "scaffold"},
        {"privacy": MASKED},
        {"privacy": MASKED, "weights": "equal"},
        {"privacy": "additive"},
    ],
    ids=str,
)
def test_a_site_with_weight_0_gets_every_round_and_is_in_no_mean(settings):
    course = Scripted(weight=lambda seat: seat - 1, rounds=4, **settings).play()
    assert course.seats() == [[2, 3, 4]] * 4
    assert course.trained[1] == [0, 1, 2, 3]
    assert not course.told(Trouble)


@pytest.mark.parametrize(
    "settings",
    [{"fraction": 0.2}, {"fraction": 0.5, "privacy": MASKED}, {"name": "fedasync", "concurrency": 1}],
    ids=str,
)
def test_others_are_drawn_for_sites_with_weight_0(settings):
    course = Scripted(6, weight=lambda seat: seat % 2, rounds=6, **settings).play()
    assert all(seats and set(seats) <= {1, 3, 5} for seats in course.seats())
    assert course.trained.keys() & {2, 4, 6}
    assert course.has_trained_once() and not course.told(Trouble)


@pytest.mark.parametrize(
    ("others", "settings"),
    [(0, {}), (1, {"privacy": MASKED}), (0, {"name": "fedasync"}), (0, {"name": "hierarchical", "edge_rounds": 2})],
    ids=str,
)
def test_a_round_stays_open_until_a_restarted_site_gives_a_weight(others, settings):
    course = Scripted(3, weight=lambda seat: int(now() > 900) if seat == 3 else others, rounds=1, **settings)
    course.play(course.away(3, 900, 905))
    assert course.means[0][0].weight == pytest.approx(1 + 2 * others)
    del course.trained[3]
    assert course.has_trained_once()
    assert not [event for at, _, event in course.events if isinstance(event, Trouble) and at < 900]


@BOTH
@pytest.mark.parametrize("faults", [[(1, 5, 200)], [(1, 12, 200)], [(1, 12, 200), (0, 15, 20)]], ids=str)
def test_a_returning_site_gets_the_round_in_which_the_others_wait_for_it(privacy, faults):
    is_back = asyncio.Event()

    async def pooled_call(seat, round):
        if seat == 1 and now() >= 200:
            is_back.set()
        elif round == 1:
            await is_back.wait()

    course = Scripted(privacy=privacy)
    course.during = pooled_call
    course.play(*(course.away(*each) for each in faults))
    assert course.seats()[1:] == [ALL, ALL]
    assert course.trained[2] == [0, 1, 2]


@BOTH
@pytest.mark.parametrize(("patience", "wait"), [(0, 30), (5, 30), (200, 200)])
def test_a_dead_site_is_waited_for_once_from_its_loss(privacy, patience, wait):
    course = Scripted(privacy=privacy)
    course.patience = patience
    course.play(course.away(1, 15))
    assert course.seats() == [ALL, ALL[1:], ALL[1:]]
    assert [course.times[1], course.times[2]] == pytest.approx([15 + wait, 25 + wait], abs=2)


def test_patience_that_grows_during_the_wait_holds_for_a_slow_site():
    async def during(seat, round):
        if (seat, round) == (1, 3):
            await asyncio.sleep(100)
            course.patience = math.inf
            course.world.seats[0].node.notify_change()
            await asyncio.sleep(900)

    course = Scripted(rounds=4)
    course.during = during
    assert course.play().seats() == [ALL] * 4


def test_a_slow_site_gets_the_open_round_when_it_has_caught_up():
    async def during(seat, round):
        if round == (3 if seat == 1 else 4):
            await asyncio.sleep(400)

    course = Scripted(rounds=5)
    course.during = during
    assert course.play().seats()[3:] == [ALL[1:], ALL]


def test_with_patience_a_sum_begins_again_for_a_site_that_dies_within_it(monkeypatch):
    course = Scripted(privacy=MASKED)
    course.patience = math.inf
    course.play(course.kill_before(monkeypatch, "_mask", 1, 500))
    assert course.seats() == [ALL] * 3 and course.has_trained_once()


@pytest.mark.parametrize(("privacy", "dead"), [("plain", [1, 2, 3]), (MASKED, [1])])
def test_too_few_sites_are_waited_for_without_limit(privacy, dead):
    course = Scripted(3, privacy=privacy)
    course.play(*(course.away(seat, 15, 2000 + 12 * seat) for seat in dead))
    assert course.seats() == [[1, 2, 3]] * 3


def test_sites_hear_of_a_lost_sum_before_they_train_again(monkeypatch):
    course = Scripted(3, privacy=MASKED)
    course.play(course.kill_before(monkeypatch, "_reveal", 1, 100))
    assert course.trained[2] == [0, 1, 1, 2]
    assert sorted(course.lost) == [(1, 1), (2, 1), (3, 1)]


@BOTH
@pytest.mark.parametrize("fault", [(0, 35, 37), (0, 25, 100), (1, 35, 37)], ids=str)
def test_a_restart_of_the_root_or_an_edge_repeats_no_training(privacy, fault):
    healthy, hurt = (Scripted(6, "hierarchical", rounds=2, edge_rounds=2, privacy=privacy) for _ in range(2))
    hurt.play(hurt.away(*fault))
    assert hurt.has_trained_once()
    assert (hurt.params[0] - healthy.play().params[0]).abs().max() < 1e-4


def test_an_edge_retries_a_masked_sum(monkeypatch):
    course = Scripted(6, "hierarchical", privacy=MASKED)
    course.play(course.kill_before(monkeypatch, "_mask", course.below(1)[0], 5))
    assert course.seats() == [[1, 2]] * 3 and course.has_trained_once()


@pytest.mark.parametrize("abstaining", [1, 3])
def test_an_edge_with_too_few_weights_abstains_and_warns_of_dropped_updates(abstaining):
    course = Scripted(6, "hierarchical", rounds=1, edge_rounds=2, privacy=MASKED)
    course.weight = lambda seat: int(seat not in course.below(1)[:abstaining])
    course.play()
    assert course.seats() == [[2]] and course.seats(1) == [[], []]
    assert all(rounds == [0, 1] for rounds in course.trained.values())
    assert [type(event) for event in course.told(Trouble)] == ([AggregationFailed] * 2 if abstaining == 1 else [])


@pytest.mark.parametrize("at", [5, 15])
def test_a_restarted_edge_goes_on_without_a_dead_site(at):
    course = Scripted(6, "hierarchical")
    dead, *alive = course.below(1)
    course.play(course.away(dead, at), course.away(1, at, at + 2))
    assert course.seats() == [[1, 2]] * 3 and course.seats(1)[-1] == alive


@pytest.mark.parametrize("patience", [0, 1000])
def test_a_root_outwaits_an_edge_that_waits_for_a_hung_site(patience):
    async def during(seat, round):
        if round == 3 and seat in course.below(1):
            await asyncio.sleep(4000 if seat == course.below(1)[0] else 5)

    course = Scripted(6, "hierarchical", rounds=4)
    course.patience = patience
    course.during = during
    assert course.play().seats() == [[1, 2]] * 4
