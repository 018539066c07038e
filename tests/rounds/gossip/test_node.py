import asyncio
import math

import pytest
import torch

from p2pfl.algorithms.gossip.adpsgd import ADPSGD, AdpsgdSettings
from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.algorithms.gossip.gossip_learning import GOSSIP_LEARNING, GossipLearningSettings
from p2pfl.algorithms.gossip.pushsum import PUSHSUM, PushsumSettings
from p2pfl.algorithms.gossip.swift import SWIFT, SwiftSettings
from p2pfl.compute.inline import Inline
from p2pfl.data.specs import PartitionSpec
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.specs import TrainSpec
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import CourseEnded, RoundEnded
from p2pfl.node.node import Node
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.catch_up import NeighbourRounds, Pull, WentOnAlone
from p2pfl.rounds.gossip.node import consensus_distance
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.sim.devices import DeviceSpec
from p2pfl.topology.families import build
from tests.node.kit import QUIET, Log
from tests.node.tunnelling import HUB, apart, carrier, hub
from tests.rounds.kit import Played
from tests.sweeps import full, sweep

pytestmark = pytest.mark.slow
RING = build("ring", 6)
LIVELY = NodeSettings(report_seconds=math.inf, backoff_most_seconds=2.0)  # with pings: a link that is silent ends
ALGORITHMS = {
    "dpsgd": (DPSGD, DpsgdSettings, {}),
    "dpsgd, deadline": (DPSGD, DpsgdSettings, {"deadline_seconds": 2.0}),
    "adpsgd": (ADPSGD, AdpsgdSettings, {"patience_seconds": 3.0}),
    "gossip-learning": (GOSSIP_LEARNING, GossipLearningSettings, {"period_seconds": 1.0, "account": "randomized"}),
    "swift": (SWIFT, SwiftSettings, {}),
    "pushsum": (PUSHSUM, PushsumSettings, {}),
    "pushsum, deadline": (PUSHSUM, PushsumSettings, {"deadline_seconds": 2.0}),
    "pushsum, free": (PUSHSUM, PushsumSettings, {"pace": "free"}),
}
each_course = pytest.mark.parametrize("name", ALGORITHMS)


def mainly(*usual):
    """As `each_course`, for long tests. They share the courses out between them."""
    return pytest.mark.parametrize("name", sweep(ALGORITHMS, usual))


def gossip(name, rounds, topology=RING, **more):
    """Rounds of about a second, of nodes that hold examples of few classes each."""
    course, settings, options = ALGORITHMS[name]
    options = options | {key: more.pop(key) for key in list(more) if key == "rejoin_seconds"}
    own = {
        "train": TrainSpec(lr=0.3, batch_size=8),
        "split": PartitionSpec("classes", classes_per_client=2),
        "devices": DeviceSpec(examples_per_second=24),
    }
    return Played(course, settings(rounds=rounds, **options), topology, **own | more)


def rounds_of(played, seat, after=0.0, before=math.inf):
    """Seconds and numbers of the rounds that a seat has ended in this time."""
    ends = [(at, event) for at, number, event in played.events if number == seat and isinstance(event, RoundEnded)]
    return [(at, event.round) for at, event in ends if after <= at < before]


def distances(played, after, before):
    """The consensus distances that were told in this time."""
    told = [(at, event.metrics) for at, _, event in played.events if isinstance(event, RoundEnded)]
    return [found["consensus_distance"] for at, found in told if after <= at < before and "consensus_distance" in found]


def ended(played):
    return {seat for _, seat, event in played.events if isinstance(event, CourseEnded)}


# -- metrics -----------------------------------------------------------------------------------------------------------


@pytest.mark.pairings
@pytest.mark.parametrize(
    ("every", "evaluators", "rounds_of"),
    [(1, -1, [[1, 2, 3]] * 4), (2, -1, [[2, 3]] * 4), (1, 2, [[1, 2, 3], [1, 2, 3], [], []]), (5, 0, [[]] * 4)],
)
@pytest.mark.parametrize("metric", ["accuracy", "consensus_distance"])
def test_who_evaluates_and_when(every, evaluators, rounds_of, metric):
    settings = DpsgdSettings(rounds=3, evaluate_every=every, evaluators=evaluators)
    played = Played(DPSGD, settings, build("ring", 4)).play()
    for seat, rounds in enumerate(rounds_of):
        ended = played.told(RoundEnded, seat)
        assert [event.round for event in ended if metric in event.metrics] == rounds
        assert all("train_loss" in event.metrics for event in ended)


@pytest.mark.parametrize("name", ["dpsgd", "adpsgd", "pushsum"])
@pytest.mark.parametrize(("where", "names"), [("clients", ["client_accuracy"]), ("none", [])])
def test_nodes_evaluate_on_their_own_examples(name, where, names):
    course, settings, options = ALGORITHMS[name]
    played = Played(course, settings(rounds=1, evaluate=where, **options), build("ring", 4)).play()
    for seat, shard in played.shards.items():
        (ended,) = played.told(RoundEnded, seat)
        assert [name for name in ended.metrics if name.endswith("accuracy")] == names
        found = evaluate(played.params[seat], played.model, shard)
        assert not names or name == "adpsgd" or ended.metrics["client_accuracy"] == found.accuracy


def test_the_last_round_tells_how_good_the_model_is_that_is_kept():
    played = Played(DPSGD, DpsgdSettings(rounds=2), build("ring", 4)).play()
    found = evaluate(played.params[3], played.model, played.data.test)
    assert played.metric("accuracy", 3)[-1] == found.accuracy


@pytest.mark.parametrize("name", ["dpsgd", "pushsum"])
def test_the_consensus_distance_is_that_of_the_models_which_were_sent(name):
    played = gossip(name, 1, train=TrainSpec(lr=0.0))
    x = torch.randn(6, played.model.layout.numel, generator=torch.Generator().manual_seed(5))

    def recast(seat, roles):
        roles[0].params = x[seat].clone()
        if name == "pushsum":
            roles[0].purse.value = x[seat].clone()
        return roles

    played.recast = recast
    played.play()
    squares = [((x[seat] - x[[seat - 1, (seat + 1) % 6]]) ** 2).sum(1) for seat in range(6)]
    wanted = [float(square.mean().sqrt()) for square in squares]
    assert [played.metric("consensus_distance", seat)[0] for seat in range(6)] == pytest.approx(wanted, rel=1e-5)


def test_models_that_are_not_finite_have_no_distance():
    zero, far = torch.zeros(3), torch.full((3,), 2.0)
    assert consensus_distance(zero, [far, torch.full((3,), math.nan), far]) == pytest.approx(math.sqrt(12))
    assert consensus_distance(zero, []) is consensus_distance(zero, [torch.full((3,), math.inf)]) is None


# -- partitions --------------------------------------------------------------------------------------------------------


BY_SILENCE = [
    name for name in ALGORITHMS if name not in ("dpsgd", "pushsum")
]  # without a deadline these two need pings


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        *((name, LIVELY) if name == "dpsgd" else full(name, LIVELY) for name in ALGORITHMS),
        *((name, None) if name == "swift" else full(name, None) for name in BY_SILENCE),
    ],
)
def test_both_sides_of_a_partition_go_on_and_come_together_after_it(name, settings):
    """0 1 2 and 3 4 5 of a ring, apart from second 10 to 40."""
    played, apart = gossip(name, 70), []
    if settings is not None:
        played.world.settings = settings

    async def weather():
        pairs = [(played.world.peer_id(a), played.world.peer_id(b)) for a in (0, 1, 2) for b in (3, 4, 5)]
        await asyncio.sleep(10)
        for pair in pairs:
            played.world.memory.partition(*pair)
        await asyncio.sleep(30)
        apart.append(spread(played))
        for pair in pairs:
            played.world.memory.heal(*pair)

    played.play(weather())
    for seat in range(6):
        assert len(rounds_of(played, seat, 15, 40)) >= 5, "it went on"
    assert spread(played) < 0.7 * apart[0], "they have come together"
    healed, later = distances(played, 41, 46), distances(played, 60, math.inf)
    assert sum(later) / len(later) < sum(healed) / len(healed)
    assert all(map(math.isfinite, distances(played, 0, math.inf)))
    assert all(bool(params.isfinite().all()) for params in played.params)
    assert ended(played) == set(range(6))


def spread(played):
    x = torch.stack(played.params)
    return float((x - x.mean(0)).norm(dim=1).max())


# -- nodes that go, and come back --------------------------------------------------------------------------------------


@mainly("dpsgd, deadline", "pushsum, free", "swift")
def test_a_node_that_is_gone_for_good_stalls_nobody(name):
    played = gossip(name, 15)
    played.world.mortal = True

    async def weather():
        await asyncio.sleep(5)
        played.world.kill(1, for_good=True)

    played.play(weather())
    assert ended(played) == {0, 2, 3, 4, 5}
    assert all(len(rounds_of(played, seat)) == 15 for seat in (0, 2, 3, 4, 5))


@mainly("dpsgd", "adpsgd")
def test_a_node_that_was_killed_and_comes_back_without_a_state_takes_part_within_five_seconds(name):
    played = gossip(name, 40)
    played.world.mortal = True
    back = 25.0

    async def weather():
        await asyncio.sleep(5)
        played.world.kill(1)
        await asyncio.sleep(back - 5)
        await played.world.restart(1)

    played.play(weather())
    (caught,) = played.told(CaughtUp, 1)
    assert caught.behind == 1 and caught.round > 8
    first = rounds_of(played, 1, back)[0]
    assert first[0] < back + 5 and first[1] == caught.round
    assert all(len(rounds_of(played, seat, 6, back)) >= 8 for seat in (0, 2, 3, 4, 5)), "the others went on"
    assert ended(played) == set(range(6))


@mainly("pushsum")
def test_a_node_that_comes_back_while_another_is_gone_for_good_does_not_wait_for_that_one(name):
    played = gossip(name, 30)
    played.world.mortal = True

    async def weather():
        await asyncio.sleep(4)
        played.world.kill(2, for_good=True)
        await asyncio.sleep(4)
        played.world.kill(1)
        await asyncio.sleep(6)
        await played.world.restart(1)

    played.play(weather())
    assert rounds_of(played, 1, 14)[0][0] < 14 + 5 + 1.5
    assert ended(played) == {0, 1, 3, 4, 5}


@mainly("dpsgd", "gossip-learning")
def test_a_node_that_goes_on_from_its_state_is_heard_again(name):
    played = gossip(name, 30)
    played.world.mortal = True
    kept = []

    def recast(seat, roles):
        if seat == 1 and kept:
            roles[0].resume(kept[0])
        return roles

    played.recast = recast

    async def weather():
        await asyncio.sleep(6)
        kept.append(played.world.seats[1].roles[0].state())
        played.world.kill(1)
        await asyncio.sleep(1)
        await played.world.restart(1)

    played.play(weather())
    assert ended(played) == set(range(6))
    assert rounds_of(played, 1, 7)[0][1] >= int(kept[0]["round"]) + 1


def deserted(name, killed, kept):
    """Seat 1 is killed, then its neighbours are for good; it comes back among those who are still there."""
    played = gossip(name, 12, rejoin_seconds=3.0)
    played.world.mortal = True

    def recast(seat, roles):
        if seat == 4:
            roles[0]._learner.compute.examples_per_second /= 4  # so that the others are there for long
        if seat == 1 and kept:
            roles[0].resume(kept[0])
        return roles

    played.recast = recast

    async def weather():
        await asyncio.sleep(killed)
        state = played.world.seats[1].roles[0].state()
        for seat, for_good in ((1, False), (0, True), (2, True)):
            played.world.kill(seat, for_good=for_good)
        await asyncio.sleep(1)
        if kept is not None:
            kept.append(state)
        await played.world.restart(1)

    played.play(weather())
    return played


@mainly("dpsgd", "swift")
def test_a_node_that_comes_back_to_nobody_goes_on_alone(name):
    kept = []
    played = deserted(name, 4.0, kept)
    (alone,) = played.told(WentOnAlone, 1)
    assert alone.round == int(kept[0]["round"]) + 1 > 1
    assert str(alone) == f"none of the neighbours in seats 0, 2 is linked; it continues alone in round {alone.round}"
    assert [number for _, number in rounds_of(played, 1, 5)] == list(range(alone.round, 13))
    assert ended(played) == {1, 3, 4, 5}


@mainly("dpsgd", "adpsgd")
def test_a_node_that_comes_when_all_have_left_plays_alone(name):
    played = deserted(name, 4.0, None)
    assert [alone.round for alone in played.told(WentOnAlone, 1)] == [1]
    assert [number for _, number in rounds_of(played, 1, 5)] == list(range(1, 13))
    assert ended(played) == {1, 3, 4, 5}


@pytest.mark.parametrize(
    "name",
    sweep([name for name in ALGORITHMS if name not in ("adpsgd", "swift", "pushsum, free")], ["pushsum, deadline"]),
)
def test_a_node_that_was_cut_off_for_long_goes_on_where_its_neighbours_are(name):
    played = gossip(name, 40)

    async def weather():
        await asyncio.sleep(5)
        played.world.memory.take_offline(played.world.peer_id(1))
        played.world.seats[1].device.examples_per_second /= 15  # it does next to nothing meanwhile
        await asyncio.sleep(20)
        played.world.seats[1].device.examples_per_second *= 15
        played.world.memory.bring_online(played.world.peer_id(1))

    played.play(weather())
    assert [event.peer for event in played.told(CaughtUp, 1)] in (["seat 0"], ["seat 2"])
    assert ended(played) == set(range(6))
    assert not any(seat.node.statistics().violations for seat in played.world.seats.values())


# -- the end -----------------------------------------------------------------------------------------------------------


class Brisk:
    """A compute that takes so many seconds for a job."""

    parallel, examples_per_second = 1, None

    def __init__(self, seconds):
        self._seconds = seconds

    async def run(self, job):
        await asyncio.sleep(self._seconds)
        return await Inline().run(job)


@each_course
async def test_who_is_linked_through_another_waits_for_nobody_that_is_through(name):
    """Seat 0 carries the link of the two others, and is through before them: it stays until that has ended in order."""
    played, ends = gossip(name, 3, build("full", 3), split=PartitionSpec()), {}

    async def live(node):
        await node.run()
        await node.stop()
        ends[node.seat] = asyncio.get_running_loop().time()

    network = MemoryNetwork(delay=lambda *_: 0.03)
    roles = [played.roles(seat, Brisk(seconds)) for seat, seconds in enumerate((1, 1.5, 2))]
    carrying = hub(network, HUB, *roles[0], settings=QUIET)
    async with apart(network, carrying, x=roles[1], y=roles[2], settings=QUIET) as (x, y), asyncio.TaskGroup() as group:
        for node in (carrying, x, y):
            group.create_task(live(node))
        await x.meet([2])
        assert carrier(x, y) == carrying.id
    assert max(ends.values()) - min(ends.values()) < 12, "that is less than the patience with who is cut off"


@pytest.mark.parametrize("run", ["this", "other"])
@each_course
async def test_who_comes_back_is_waited_for_although_it_has_not_said_yet_where_it_sits(name, run):
    """A host that was killed is linked again seconds before it has read what it needs to go on, or to begin anew."""
    played, network = gossip(name, 5, build("full", 2), split=PartitionSpec()), MemoryNetwork(delay=lambda *_: 0.03)

    def make(node_id, *roles, **options):
        return Node(*roles, transport=network.transport(node_id), listen=node_id, settings=QUIET, **options)

    async def live(node):
        async with node:
            await node.run()

    before, after = played.roles(1, Brisk(1)), played.roles(1, Brisk(1))
    async with asyncio.timeout(200), asyncio.TaskGroup() as group:
        stays = make("a", *played.roles(0, Brisk(1)), seat=0)
        await stays.members.announce(run="this")
        staying = group.create_task(live(stays))
        killed = group.create_task(live(make("b", *before, seat=1, peers="a")))
        await asyncio.sleep(3.5)
        network.kill("b")
        killed.cancel()
        async with make("b", peers="a") as back:
            log = Log(back)
            await asyncio.sleep(10)
            assert not staying.done()
            await back.members.announce(seat=1, run=run)
            if run == "other":
                await staying
                return
            after[0].resume(before[0].state())
            back.add(*after)
            await back.run()
    assert log.of(CourseEnded) and not log.of(WentOnAlone)


def test_a_node_that_has_played_its_rounds_is_not_waited_for_when_it_is_cut_off():
    """Seat 2 is slow, so that the others go on with it; meanwhile seat 1 dies."""
    played = gossip("adpsgd", 5, build("full", 3), split=PartitionSpec(), rejoin_seconds=300.0)
    played.world.mortal = True

    def recast(seat, roles):
        if seat == 2:
            roles[0]._learner.compute.examples_per_second /= 8
        return roles

    played.recast = recast

    async def weather():
        await asyncio.sleep(20)
        assert [len(rounds_of(played, seat)) for seat in range(2)] == [4, 4], "they repeat the last one"
        assert len(rounds_of(played, 2)) < 4
        played.world.kill(1, for_good=True)

    played.play(weather())
    [end] = [at for at, seat, event in played.events if seat == 0 and isinstance(event, CourseEnded)]
    assert end < rounds_of(played, 2)[-1][0] + 1


# -- what it is made of ------------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_who_is_behind_all_that_it_hears_goes_on_where_they_are():
    pace = NeighbourRounds()
    pace.note(1, 9)
    assert not pace.is_beyond([1, 2], 5), "nothing is known of seat 2"
    pace.note(2, 8)
    assert not pace.is_beyond([1, 2], 5) and pace.is_beyond([1, 2], 4) and not pace.is_beyond([], 4)
    pace.note(1, 3)
    assert not pace.is_beyond([1, 2], 4), "it has come back from behind"
    assert pace.reached(1, 3) and not pace.reached(1, 4)


def test_a_model_is_given_to_those_only_who_are_behind():
    learner = gossip("dpsgd", 1).learner(0)
    assert Pull(5).answer(learner, 8, learner.model.initial, over=False).params is None
    for round, over in ((9, False), (6, True)):
        answer = Pull(5).answer(learner, round, learner.model.initial, over=over)
        assert answer.round == round and torch.equal(learner.vector(answer.params), learner.model.initial)
    assert Pull(5).answer(learner, 5, learner.model.initial, over=True).params is None


async def test_the_first_round_waits_for_a_neighbour_that_has_never_joined():
    played = gossip("dpsgd", 1, build("full", 3), split=PartitionSpec())
    network = MemoryNetwork(delay=lambda *_: 0.03)
    ends = []

    async def live(seat, name, delay):
        await asyncio.sleep(delay)
        options = {"listen": name, "peers": ["a"] if seat else [], "seat": seat, "settings": QUIET}
        async with Node(*played.roles(seat, Brisk(1)), transport=network.transport(name), **options) as node:
            await node.run()
            ends.append(asyncio.get_running_loop().time() - began)

    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(800), asyncio.TaskGroup() as group:
        group.create_task(live(0, "a", 0))
        group.create_task(live(1, "b", 0))
        group.create_task(live(2, "c", 700))
    assert min(ends) > 700
