"""The group sets the clock: lone nodes, minorities, paced rounds and the default deadline, on virtual time."""

import asyncio
import re
from itertools import pairwise

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.node.events import PeerJoined, RoundEnded, RoundStarted, UpdateMissing
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.gossip.catch_up import NeighbourRounds, WentOnAlone
from p2pfl.rounds.gossip.open_mixer import FellBack
from p2pfl.rounds.learner import Learner
from p2pfl.sim.faults.nemesis import Partition
from p2pfl.sim.world import World

pytestmark = pytest.mark.slow
VERY_LONG = 700.0  # seconds: more than twice the least default deadline


class Run:
    """A simulation in which a training takes `seconds(seat, round)`, and moves the model towards its seat's number."""

    def __init__(self, monkeypatch, course, topology, seconds, weather=None):
        self.events, self.starts = [], []
        fit, run = Learner.fit, World.run

        async def timed(learner, params, round, **options):
            self.starts.append((asyncio.get_running_loop().time(), learner.seat, float(params.mean())))
            await asyncio.sleep(seconds(learner.seat, round))
            fitted = await fit(learner, params, round, **options)
            fitted.params.copy_(torch.lerp(params, torch.full_like(params, learner.seat), 0.1))
            return fitted

        async def in_weather(world, told, **options):
            def note(*event):
                self.events.append(event)
                told(*event)

            self.world, world.settings = world, NodeSettings()  # with pings, so that a silent link ends
            async with asyncio.TaskGroup() as group:
                if weather is not None:
                    group.create_task(weather(self))
                return await run(world, note, **options)

        monkeypatch.setattr(Learner, "fit", timed)
        monkeypatch.setattr(World, "run", in_weather)
        course = {"evaluate": "none", **course}
        tables = {"course": course, "topology": topology, "model": {"name": "logistic"}, "data": {"subsample": 0.1}}
        simulate(prepare(from_mapping(tables)))

    def told(self, kind, seat=None):
        return [(at, event) for at, by, event in self.events if isinstance(event, kind) and seat in (None, by)]


def cut_off(side, seconds):
    async def weather(run):
        await asyncio.sleep(10)
        await Partition(0, 0, side).begin(run.world)
        await asyncio.sleep(seconds)
        await Partition(0, 0, side).end(run.world)

    return weather


def test_a_fast_peer_that_was_cut_off_has_the_groups_model_within_two_rounds(monkeypatch):
    course, topology = {"name": "dpsgd", "rounds": 40, "rejoin_seconds": 1}, {"open": True, "n": 4, "least": 4}
    run = Run(monkeypatch, course, topology, lambda seat, round: 0.3 if seat == 3 else 3.0, cut_off((3,), 60))
    alone = [event for at, event in run.told(RoundEnded, 3) if 10 < at < 70 and event.participants == 1]
    assert len(alone) == 1, "only the round in which it lost its links"
    assert not run.told(WentOnAlone)
    at, _, model = next(start for start in run.starts if start[1] == 3 and start[0] > 70)
    linked = next(then for then, _ in run.told(PeerJoined, 3) if then > 70)
    assert linked < 80 and at < linked + 3.0
    assert model == pytest.approx([mean for then, seat, mean in run.starts if seat == 0 and then <= at][-1], abs=0.05)
    assert any(event.participants == 4 for then, event in run.told(RoundEnded, 3) if at < then < linked + 2 * 3.0)


def test_a_peer_that_stays_cut_off_ends_alone_once_the_course_must_be_over(monkeypatch):
    async def weather(run):
        await asyncio.sleep(5)
        await Partition(0, 0, (2,)).begin(run.world)

    run = Run(monkeypatch, {"name": "dpsgd", "rounds": 40}, {"open": True, "n": 3}, lambda *_: 1.0, weather)
    [(at, _)] = run.told(WentOnAlone, 2)
    assert at > run.told(RoundEnded, 0)[-1][0]
    assert run.told(RoundEnded, 2)[-1][1].round == 40


def test_a_fast_minority_mixes_in_the_round_of_the_majority(monkeypatch):
    course, topology = {"name": "dpsgd", "rounds": 110}, {"open": True, "n": 5, "least": 5}

    def seconds(seat, round):  # the majority slows down during the split, which the minority cannot know
        return 0.8 if seat > 2 or round < 13 else 4.0

    run = Run(monkeypatch, course, topology, seconds, cut_off((3, 4), 60))
    for seat in (3, 4):
        [(at, fell)] = run.told(FellBack, seat)
        assert fell.round > fell.theirs + 20
        later = [event for then, event in run.told(RoundEnded, seat) if then > at]
        assert [event.round for event in later] == list(range(fell.round, 111)), "its own count never goes back"
        assert {event.participants for event in later[2:]} == {5}
    assert [event.round for _, event in run.told(RoundEnded, 0)] == list(range(1, 111)), "the majority skips nothing"


@pytest.mark.parametrize(
    ("rounds", "liars", "falls"),
    [((5, 5), 0, True), ((5,), 0, False), ((5, 5, 50), 0, False), ((5, 5), 2, False), ((47, 47), 0, False)],
)
def test_only_a_majority_that_is_far_behind_sets_the_round(rounds, liars, falls):
    pace = NeighbourRounds(liars)
    for seat, round in enumerate(rounds):
        pace.note(seat, round)
    assert pace.fall_back(range(len(rounds)), 50) is falls
    assert 50 - pace.surplus == (6 if falls else 50)


@pytest.mark.parametrize(
    "course",
    [
        *({"name": name} for name in ("fedavg", "fedbuff", "dpsgd", "adpsgd", "pushsum", "plexus")),
        {"name": "fedavg", "coordinator": "elect"},
        {"name": "gossip-diloco", "fragments": 2},
    ],
    ids=lambda course: "-".join(map(str, course.values())),
)
def test_round_seconds_paces_rounds(monkeypatch, course):
    run = Run(monkeypatch, {**course, "rounds": 4, "round_seconds": 600}, {"n": 4}, lambda *_: 1.0)
    starts = [min(at for at, event in run.told(RoundStarted) if event.round == round) for round in (1, 2, 3, 4)]
    assert all(599 < later - earlier < 610 for earlier, later in pairwise(starts))
    assert not run.told(UpdateMissing)


@pytest.mark.parametrize(
    ("name", "topology"), [("dpsgd", {"family": "full"}), ("dpsgd", {"open": True, "least": 4}), ("fedavg", {})]
)
def test_a_round_names_a_node_that_hangs_and_goes_on_without_it(monkeypatch, name, topology):
    waits = []

    async def weather(run):
        await asyncio.sleep(100)
        waits.extend(what for what, _ in run.world.seats[0].node.waits())

    def seconds(seat, round):
        return VERY_LONG if (seat, round) == (3, 2) else 1.0

    run = Run(monkeypatch, {"name": name, "rounds": 3}, {"n": 4, **topology}, seconds, weather)
    assert 300 < run.told(RoundEnded, 0)[-1][0] < 310
    assert [(event.round, event.peer[-1]) for _, event in run.told(UpdateMissing, 0)] == [(3, "3")]
    assert [re.findall(r"\d+", what)[-1] for what in waits] == ["3"]


@pytest.mark.pairings
@pytest.mark.parametrize("name", ["dpsgd", "fedavg"])
@pytest.mark.parametrize(
    "seconds", [lambda seat, round: VERY_LONG if seat == 3 else 1.0, lambda seat, round: VERY_LONG if round else 1.0]
)
def test_the_default_deadline_spares_a_node_that_is_always_slow_and_a_group_that_slows_down(monkeypatch, name, seconds):
    topology = {"n": 4, **({"family": "full"} if name == "dpsgd" else {})}
    assert not Run(monkeypatch, {"name": name, "rounds": 3}, topology, seconds).told(UpdateMissing)


@pytest.mark.parametrize(
    ("course", "late_in", "usual", "length"),
    [
        ({"name": "dpsgd"}, 1, 40, 440),
        ({"name": "dpsgd"}, 0, 1, VERY_LONG),
        ({"name": "pushsum"}, 1, 1, VERY_LONG),
        ({"name": "dpsgd", "privacy": "secagg-hood"}, 1, 1, VERY_LONG),
    ],
)
def test_a_late_neighbour_has_ten_rounds_or_no_limit(monkeypatch, course, late_in, usual, length):
    def seconds(seat, round):
        return VERY_LONG if (seat, round) == (3, late_in) else usual

    run = Run(monkeypatch, {"rounds": 2, **course}, {"n": 4, "family": "full"}, seconds)
    assert run.told(RoundEnded, 0)[-1][0] == pytest.approx(usual + length, abs=10)
    assert bool(run.told(UpdateMissing, 0)) == (length < VERY_LONG)


@pytest.mark.smoke
def test_closed_gossip_begins_without_a_known_neighbour_that_is_cut_off(monkeypatch):
    async def weather(run):
        await Partition(0, 0, (2,)).begin(run.world)
        await asyncio.sleep(100)
        await Partition(0, 0, (2,)).end(run.world)

    run = Run(monkeypatch, {"name": "dpsgd", "rounds": 1}, {"n": 3, "family": "full"}, lambda *_: 1.0, weather)
    assert 30 < run.told(RoundEnded, 0)[0][0] < 35
