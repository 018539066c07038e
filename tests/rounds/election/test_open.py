"""In an open course, each committed round names the voters of the next."""

import asyncio
from dataclasses import fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.events import VotersChanged
from p2pfl.consensus.quorums import majority, overlap
from p2pfl.consensus.seating import changed_voters
from p2pfl.errors import ConfigError, PeersLost
from p2pfl.node.events import RoundEnded
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.sim.open_world import OpenWorld
from p2pfl.sim.world import World
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
seats = st.frozensets(st.integers(0, 7), min_size=1)


def open_peers(n, rounds=40, **course):
    run = peers("fedopt", n, {"topology": {"open": True, "least": n}}, rounds=rounds, rejoin_seconds=2.0, **course)
    run.world = OpenWorld(**{each.name: getattr(run.world, each.name) for each in fields(World) if each.init})
    return run


async def rounds_pass(run, many):
    wanted = len(run.told(RoundEnded)) + many
    passed = asyncio.Event()

    def on_event(seat, event):
        if isinstance(event, RoundEnded) and len(run.told(RoundEnded)) >= wanted:
            passed.set()

    run.on_event = on_event
    async with asyncio.timeout(120):
        await passed.wait()


def voters(run, seat):
    return run.role(seat, ConsensusDriver).voters


@given(seats, seats)
def test_after_the_first_term_any_two_quorums_of_successive_rounds_overlap(before, present):
    after = changed_voters({str(seat): seat for seat in before}, {str(seat): seat for seat in present}, term=2)
    now = frozenset(after.values())
    assert overlap(before, now) and majority(len(before)) + majority(len(now)) > len(before | now)
    assert before & present <= now <= before | present


@pytest.mark.parametrize("privacy", [full("plain"), "secagg+consistency"])
def test_the_course_outlives_all_peers_with_which_it_began(privacy):
    run = open_peers(4, privacy=privacy)

    async def story():
        await rounds_pass(run, 2)
        assert voters(run, 1) == (0, 1, 2, 3)
        for old in range(4):
            await run.world.join(4 + old)
            await rounds_pass(run, 3)
            run.world.leave(old) if old % 2 else run.world.kill(old, for_good=True)
            await rounds_pass(run, 3)
            assert voters(run, old + 4) == tuple(range(old + 1, old + 5))

    run.run(story())
    assert len({run.model(seat) for seat in range(4, 8)}) == 1
    assert run.told(RoundEnded)[-1].participants == 4 and run.told(RoundEnded)[-1].metrics["accuracy"] > 0.8


def joins_after_the_last_round(seconds, monkeypatch):
    monkeypatch.setattr(OpenWorld, "_through", lambda *_: asyncio.sleep(600))  # or it would stop the newcomer itself
    run = open_peers(3, rounds=3)

    async def story():
        await rounds_pass(run, 3)
        await asyncio.sleep(seconds)
        await run.world.join(3)

    return run.run(story())


def test_a_newcomer_that_links_as_the_course_ends_gets_the_result(monkeypatch):
    run = joins_after_the_last_round(0.005, monkeypatch)
    assert run.role(3, TrainingPeer).rounds == 3 and run.model(3) == run.model(0)


@pytest.mark.smoke
def test_a_newcomer_that_hears_only_goodbyes_stops_waiting(monkeypatch):
    with pytest.raises(PeersLost):
        joins_after_the_last_round(0.03, monkeypatch)


def test_voting_out_the_dead_lets_three_of_five_die_one_after_the_other():
    run = open_peers(5, rounds=20)

    async def story():
        for seat in range(3):
            await rounds_pass(run, 3)
            run.world.kill(seat, for_good=True)

    run.run(story())
    assert run.model(3) == run.model(4) and run.told(RoundEnded)[-1].round == 20
    assert {VotersChanged((1, 2, 3, 4), 3), VotersChanged((2, 3, 4), 2)} <= set(run.told(VotersChanged))


def test_a_minority_commits_nothing_names_whom_it_waits_for_and_is_voted_in_again():
    run = open_peers(5, rounds=60)

    async def story():
        await rounds_pass(run, 2)
        pairs = [(run.world.peer_id(one), run.world.peer_id(other)) for one in (0, 1) for other in (2, 3, 4)]
        for pair in pairs:
            run.world.memory.partition(*pair)
            run.world.memory.cut(*pair)
        before = run.role(0, ConsensusDriver).committed.round
        await rounds_pass(run, 20)
        assert voters(run, 2) == (2, 3, 4) and run.role(0, ConsensusDriver).committed.round <= before + 1
        assert any(wait.startswith("seat 1: links to 1 more of the seats 2-4") for wait in run.world.waits())
        for pair in pairs:
            run.world.memory.heal(*pair)

    run.run(story())
    assert voters(run, 0) == (0, 1, 2, 3, 4) and len({run.model(seat) for seat in range(5)}) == 1


@pytest.mark.smoke
def test_a_newcomer_stops_if_the_certificates_give_its_seat_to_another(monkeypatch):
    """Two leaders can have given one wanted seat, if the first one died before a certificate named it."""
    run = open_peers(3)
    monkeypatch.setattr(ConsensusDriver, "seats", property(lambda self: {"another": 2} if self.committed else {}))
    with pytest.raises(ConfigError, match="seat 2"):
        run.run(asyncio.sleep(0))
