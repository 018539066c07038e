"""Nodes that are cut off keep the pace of the others, on virtual time. Slow nodes take 4 s a round, fast ones 0.1 s."""

import asyncio

import pytest

from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted
from p2pfl.sim.faults.nemesis import Partition
from tests.rounds.test_clock import Run
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
SLOW, ROUNDS, CUT, HEALED = 4.0, 30, 25.0, 70.0
RING, FULL, OPEN = {"family": "ring", "n": 5}, {"family": "full", "n": 5}, {"open": True, "n": 5, "least": 5}
IN_STEP = {
    "dpsgd": ({"name": "dpsgd"}, RING),
    "pushsum": ({"name": "pushsum"}, RING),
    "open": ({"name": "dpsgd"}, OPEN),
    "open pushsum": ({"name": "pushsum"}, OPEN),
    "signed": ({"name": "dpsgd", "signed": True}, RING),
    "robust": ({"name": "dpsgd", "robust": {"rule": "median"}}, FULL),
    "masked": ({"name": "dpsgd", "privacy": "secagg-hood"}, {"family": "full", "n": 7}),
}
OWN_PACE = {
    "swift": ({"name": "swift"}, RING),
    "adpsgd": ({"name": "adpsgd"}, RING),
    "epidemic": ({"name": "epidemic"}, FULL),
    "free pushsum": ({"name": "pushsum", "pace": "free"}, RING),
    "open adpsgd": ({"name": "adpsgd"}, OPEN),
}
SIDES = {"one": (4,), "two": (3, 4)}


def split(monkeypatch, course, topology, side, cut=CUT, healed=HEALED):
    """A run in which the nodes of `side` are fast, and apart from the others for a while."""

    async def weather(run):
        await asyncio.sleep(cut)
        await Partition(0, 0, side).begin(run.world)
        if healed is not None:
            await asyncio.sleep(healed - cut)
            await Partition(0, 0, side).end(run.world)

    course = {"rounds": ROUNDS, "rejoin_seconds": 10, **course}
    return Run(monkeypatch, course, topology, lambda seat, round: 0.1 if seat in side else SLOW, weather)


def end_of(run, seat):
    [(at, _)] = run.told(CourseEnded, seat)
    return at


@pytest.mark.parametrize(
    "case",
    sweep([f"{name}, {side}" for name in IN_STEP for side in SIDES], ["dpsgd, one", "pushsum, two", "open, two"]),
)
def test_fast_nodes_that_were_cut_off_mix_until_the_end(monkeypatch, case):
    name, side = case.split(", ")
    healed = 55.0 if name == "masked" else HEALED  # after a quarter of the course without a safe sum, a node fails
    run = split(monkeypatch, *IN_STEP[name], SIDES[side], healed=healed)
    for seat in SIDES[side]:
        last = [event for _, event in run.told(RoundEnded, seat)][-4:]
        assert all(event.participants > len(SIDES[side]) for event in last)
    assert [event.round for _, event in run.told(RoundEnded, 0)] == list(range(1, ROUNDS + 1)), "nobody is dragged"
    assert len([at for at, _ in run.told(RoundEnded, 0) if CUT < at < healed]) >= 5, "the others went on"
    if side == "two":
        assert len([at for at, _ in run.told(RoundEnded, 4) if CUT < at < healed]) >= 5, "both sides went on"


@pytest.mark.parametrize(
    "case", sweep([f"{name}, {side}" for name in OWN_PACE for side in SIDES], ["swift, two", "open adpsgd, two"])
)
def test_fast_nodes_that_have_run_their_rounds_wait_for_those_that_have_not(monkeypatch, case):
    name, side = case.split(", ")
    run = split(monkeypatch, *OWN_PACE[name], SIDES[side])
    assert end_of(run, 4) == pytest.approx(end_of(run, 1), abs=SLOW)
    assert any(seat == 4 and at > HEALED + 20 for at, seat, _ in run.starts), "it trains with them again"


@pytest.mark.parametrize(
    "case",
    sweep([f"{name}, {side}" for name in ("plexus", "teleportation") for side in SIDES], ["plexus, two"]),
)
def test_a_fast_minority_does_not_run_the_rounds_of_all_samples(monkeypatch, case):
    name, side = case.split(", ")
    run = split(monkeypatch, {"name": name, "sample": 4, "wait_seconds": 6, "patience_seconds": 8}, FULL, SIDES[side])
    assert end_of(run, 4) == pytest.approx(end_of(run, 0), abs=1)
    assert any(at > HEALED + 20 for at, _ in run.told(RoundStarted, 4))


@pytest.mark.parametrize("side", sweep(SIDES, ["one"]))
def test_streaming_nodes_that_were_cut_off_drag_nobody_to_the_end(monkeypatch, side):
    course = {"name": "gossip-diloco", "fragments": 1, "history": 8, "rounds": 80}
    run = split(monkeypatch, course, FULL, SIDES[side])
    assert end_of(run, 4) == pytest.approx(end_of(run, 0), abs=1)
    assert max(event.round for at, event in run.told(RoundStarted) if at < HEALED + 15) < 60
    assert any(at > HEALED + 20 for at, _ in run.told(RoundStarted, 4))


def test_a_node_that_is_cut_off_in_its_first_round_waits_before_it_guesses_the_pace(monkeypatch):
    run = split(monkeypatch, {"name": "dpsgd", "rounds": 8, "rejoin_seconds": 30}, RING, (4,), cut=1.0, healed=20.0)
    assert len([at for at, _ in run.told(RoundEnded, 4) if at < 20]) == 1


@pytest.mark.parametrize("name", sweep(["dpsgd", "swift", "pushsum", "plexus", "gossip-diloco"], ["dpsgd", "swift"]))
def test_a_node_that_stays_cut_off_ends_about_when_the_others_do(monkeypatch, name):
    course = {"name": name, "rounds": 12, **({"fragments": 1} if name == "gossip-diloco" else {})}
    run = split(monkeypatch, course, FULL, (4,), healed=None)
    assert end_of(run, 4) < (240 if name == "plexus" else 100)


def test_a_majority_keeps_the_pace_of_a_lost_straggler_only_for_ten_rounds(monkeypatch):
    async def weather(run):
        await asyncio.sleep(CUT)
        await Partition(0, 0, (4,)).begin(run.world)

    course = {"name": "dpsgd", "rounds": ROUNDS, "rejoin_seconds": 1}
    run = Run(monkeypatch, course, FULL, lambda seat, round: SLOW if seat == 4 else 0.1, weather)
    assert CUT + 10 * SLOW < run.told(RoundEnded, 0)[-1][0] < CUT + 13 * SLOW
