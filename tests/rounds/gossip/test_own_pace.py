"""Nodes of any speed train together until each has played its rounds; then all end."""

import asyncio
import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.algorithms.gossip.adpsgd import ADPSGD, AdpsgdSettings
from p2pfl.algorithms.gossip.epidemic import EPIDEMIC, EpidemicSettings
from p2pfl.algorithms.gossip.gossip_learning import GOSSIP_LEARNING, GossipLearningSettings
from p2pfl.algorithms.gossip.pens import PENS, PensSettings
from p2pfl.algorithms.gossip.pushsum import PUSHSUM, PushsumSettings
from p2pfl.algorithms.gossip.swift import SWIFT, SwiftSettings
from p2pfl.data.specs import PartitionSpec
from p2pfl.journal.journal import Journal
from p2pfl.learn.specs import TrainSpec
from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.gossip.own_pace import _NOTES_AT_ONCE, FinishLine, FinishNews, FinishNote, packed
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.topology.families import build
from p2pfl.topology.graph import Topology
from p2pfl.wire.codec import encode
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow
RING = build("ring", 4)
ROUNDS = 4
IN_ORDER = ("swift", "adpsgd", "pushsum")  # with the others, a slow node skips rounds to be where its neighbours are
ALGORITHMS = {
    "swift": (SWIFT, SwiftSettings, {}),
    "adpsgd": (ADPSGD, AdpsgdSettings, {}),
    "pushsum": (PUSHSUM, PushsumSettings, {"pace": "free"}),
    "gossip-learning": (GOSSIP_LEARNING, GossipLearningSettings, {"period_seconds": 1.0}),
    "pens": (PENS, PensSettings, {"wait_seconds": 0.5, "selection_rounds": 5}),
    "epidemic": (EPIDEMIC, EpidemicSettings, {"wait_seconds": 0.5}),
}
each_course = pytest.mark.parametrize("name", ALGORITHMS)


# -- the finish line ---------------------------------------------------------------------------------------------------


def note(seat, version, *linked):
    return FinishNote(seat, version, packed(linked))


def spread(lines, graph, finished, rng):
    """Have neighbours tell each other what is new, in any order, until nobody has news."""
    told = {}
    pairs = [(a, b) for a in finished for b in graph.neighbors(a)]
    while todo := [(a, b) for a, b in pairs if told.get((a, b), 0) < lines[a].news]:
        a, b = rng.choice(todo)
        number, told[a, b] = told.get((a, b), 0), lines[a].news
        for each in lines[a].since(number, b):
            lines[b].learn(each)


@given(st.integers(2, 9), st.floats(0.1, 0.8), st.integers(0, 1 << 20))
def test_a_node_sees_that_all_have_finished_when_all_that_it_can_reach_have(n, share, seed):
    rng = Random(seed)
    edges = [(a, b) for a in range(n) for b in range(a) if rng.random() < share]
    graph = Topology.from_edges(n, edges)
    lines = [FinishLine(seat) for seat in range(n)]
    finished = list[int]()
    for seat in rng.sample(range(n), n):
        finished.append(seat)
        lines[seat].say(graph.neighbors(seat))
        spread(lines, graph, finished, rng)
        for other in finished:
            reached = reachable(graph, other)
            assert lines[other].crossed_by_all(graph.neighbors(other)) is (reached <= set(finished))


def reachable(graph, seat):
    found, ahead = {seat}, [seat]
    while ahead:
        fresh = set(graph.neighbors(ahead.pop())) - found
        found |= fresh
        ahead += fresh
    return found


def test_nobody_waits_for_who_is_behind_a_broken_link():
    """0 - 1 - 2 - 3, of which 3 is still playing when its link breaks."""
    line = FinishLine(0)
    line.learn(note(1, 1, 0, 2))
    line.learn(note(2, 1, 1, 3))
    assert not line.crossed_by_all([1])
    line.learn(note(2, 2, 1))
    assert line.crossed_by_all([1])
    assert not line.learn(note(2, 1, 1, 3)), "it is older"
    assert line.crossed_by_all([1])


def test_a_restarted_node_outruns_what_it_said_before():
    before, neighbour, after = FinishLine(0), FinishLine(1), FinishLine(0)
    before.say([1, 2])
    before.say([1])
    spread([before, neighbour], Topology.from_edges(2, [(0, 1)]), [0], Random(1))
    after.say([1, 3])
    assert not any(neighbour.learn(each) for each in after.since(0, 1)), "version 1 is older than version 2"
    (echo,) = neighbour.since(0, 0)
    assert after.learn(echo) and after.say([1, 3]) and not after.say([3, 1])
    assert [neighbour.learn(each) for each in after.since(0, 1)] == [True]
    assert not list(after.since(after.news, 1)) and not list(neighbour.since(1, 0)), "it needs no second echo"


def test_the_same_version_of_an_earlier_life_is_outrun_too():
    line = FinishLine(0)
    line.say([1])
    assert line.learn(note(0, 1, 1, 2)) and line.say([1])
    assert next(line.since(0, 1)) == note(0, 2, 1)
    assert not line.learn(note(0, 2, 1)), "its own word is no news"


def test_a_forged_version_of_its_own_note_stops_no_node():
    line = FinishLine(0)
    line.learn(FinishNote(0, (1 << 53) - 1, b""))
    assert line.say([1]) and line.say([1, 2]) and not line.say([1, 2])


def test_no_way_leads_through_a_node_that_has_ended():
    """0 - 1 - 2 and 0 - 3 - 2; 2 is still playing when 1 ends, which it has never told."""
    line = FinishLine(0)
    assert not line.crossed_by_all([1]) and line.crossed_by_all([1], ended=[1])
    line.learn(note(3, 1, 0, 2))
    assert not line.crossed_by_all([1, 3], ended=[1])


@pytest.mark.parametrize(
    ("seat", "version", "linked"),
    [(-1, 1, b""), (10_000, 1, b""), (1, 0, b""), (1, 1 << 53, b""), (1, 1, packed([10_000]))],
)
def test_notes_that_no_node_can_write_are_refused(seat, version, linked):
    with pytest.raises(ValueError, match=r"^(seat|version)"):
        FinishNote(seat, version, linked)


def test_as_many_notes_as_are_sent_at_once_fit_into_a_message():
    longest = FinishNote(9999, (1 << 53) - 1, packed([9999]))
    sent = FinishNews((longest,) * _NOTES_AT_ONCE)
    body = encode(sent)
    assert len(body.json) < 240 * 1024 and not body.buffers


# -- runs --------------------------------------------------------------------------------------------------------------


def play(name, rounds=ROUNDS, topology=RING, slow=(), **more):
    """Rounds of one or two seconds, of nodes that have few classes each. Those in `slow` take ten times that."""
    course, settings, options = ALGORITHMS[name]
    options = options | {key: more.pop(key) for key in list(more) if key in ("rejoin_seconds", "evaluate")}
    recast = more.pop("recast", lambda seat, roles: roles)

    def slower(seat, roles):
        if seat in slow:
            roles[0]._learner.compute.examples_per_second /= 10
        return recast(seat, roles)

    own = {
        "train": TrainSpec(lr=0.3, batch_size=8),
        "split": PartitionSpec("classes", classes_per_client=3),
        "devices": DeviceSpec(examples_per_second=24),
        "recast": slower,
    }
    return Played(course, settings(rounds=rounds, **options), topology, **own | more)


def ends(played, kind=CourseEnded):
    return {seat: seconds for seconds, seat, event in played.events if isinstance(event, kind)}


def repeats(played):
    return [seat.roles[0].repeats for seat in played.world.seats.values()]


@each_course
def test_all_end_together_where_one_is_ten_times_as_slow(name):
    played = play(name, slow=[2]).play()
    assert max(ends(played).values()) - min(ends(played).values()) < 10, "less than a round of the slow one"
    for seat in range(4):
        started, ended = ([event.round for event in played.told(kind, seat)] for kind in (RoundStarted, RoundEnded))
        assert started == ended and ended[-1] == ROUNDS
        if name in IN_ORDER or seat != 2:
            assert started == list(range(1, ROUNDS + 1))
    if name in IN_ORDER:
        assert repeats(played)[2] == 0 and min(repeats(played)[:2]) > 2 * ROUNDS


def test_a_fast_node_repeats_as_quickly_as_it_has_played():
    """Rounds take it a hundredth of a second; if it waited between repetitions, slower ones would hear old models."""
    played = play("swift", slow=[2], devices=DeviceSpec(examples_per_second=2400), evaluate="none").play()
    seconds = max(ends(played).values())
    assert seconds < 1 and 2 * ROUNDS < repeats(played)[0] < 10 * ROUNDS


@pytest.mark.parametrize("name", IN_ORDER)
def test_nodes_that_are_equally_fast_repeat_nothing(name):
    even = PartitionSpec("bootstrap", examples_per_client=24)
    played = play(name, rounds=2, split=even, evaluate="none").play()
    assert repeats(played) == [0] * 4
    assert max(ends(played).values()) < 4


@pytest.mark.parametrize("name", ["adpsgd", "pushsum"])
def test_a_node_that_is_gone_is_awaited_about_as_long_as_its_rounds_would_have_taken(name):
    played = play(name, slow=[2], rejoin_seconds=5.0, evaluate="none")
    played.world.mortal = True

    async def weather():
        await asyncio.sleep(15)  # the others have finished
        played.world.kill(2, for_good=True)

    played.play(weather())
    assert sorted(ends(played)) == [0, 1, 3]
    assert all(30 < seconds < 90 for seconds in ends(played).values()), ends(played)


def test_each_side_of_a_partition_ends_by_itself():
    """0 is alone; 1 and 3 wait for 2, which is slow."""
    played = play("adpsgd", slow=[2], rejoin_seconds=5.0, evaluate="none")
    played.world.settings = NodeSettings(report_seconds=math.inf)  # with pings: a link that is silent ends

    async def weather():
        await asyncio.sleep(6)
        for other in (1, 3):
            played.world.memory.partition(played.world.peer_id(0), played.world.peer_id(other))

    played.play(weather())
    assert ends(played)[0] < 25 and min(ends(played)[seat] for seat in (1, 2, 3)) > 50


@pytest.mark.parametrize("name", ["swift", "pushsum"])
def test_a_restarted_node_goes_on_from_its_last_repetition(name):
    disk, resumed = SimulatedDisk(Random(0)), []

    def durable(seat, roles):
        (role,) = roles
        if seat == 0:
            journal = Journal(disk, "run")
            role._durable = RoundStore(journal)
            if (last := journal.last()) is not None:
                role.resume(last.state)
                resumed.append((last.rounds, role._round, role.repeats))
        return roles

    played = play(name, slow=[2], recast=durable, evaluate="none")
    played.world.mortal = True

    async def weather():
        await asyncio.sleep(20)
        played.world.kill(0)
        await asyncio.sleep(1)
        await played.world.restart(0)

    played.play(weather())
    ((committed, round, repeated),) = resumed
    assert committed == round == ROUNDS - 1 and 5 < repeated < repeats(played)[0]
    assert sorted(ends(played)) == [0, 1, 2, 3] and min(ends(played).values()) > 50, "it does not say that all is over"
    assert not any("repeated" in name for name in disk.names())
    assert Journal(disk, "run").last().rounds == ROUNDS


@pytest.mark.smoke
@pytest.mark.parametrize("name", IN_ORDER)
def test_a_state_of_the_first_release_is_gone_on_from(name):
    def first(seat, roles):
        state = roles[0].state()
        assert state.pop("repeats") == 0
        roles[0].resume(state | {"round": 1})
        return roles

    played = play(name, rounds=2, recast=first, evaluate="none").play()
    assert [event.round for event in played.told(RoundEnded, 0)] == [2]


@pytest.mark.smoke
def test_a_node_that_leaves_need_not_have_finished():
    played = play("pushsum", slow=[2], evaluate="none")

    async def weather():
        await asyncio.sleep(5)
        played.world.seats[2].roles[0].leave()

    played.play(weather())
    assert len(ends(played)) == 4 and max(ends(played).values()) < 25
    assert len(played.told(RoundEnded, 2)) == 1 and len(played.told(RoundEnded, 0)) == ROUNDS
