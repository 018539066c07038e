"""A masked round among peers waits for seven round trips, and what is sent ahead of time costs no recovery."""

import asyncio
from collections import Counter

import pytest

from p2pfl.node.dispatch import Dispatch
from p2pfl.node.events import RoundEnded
from p2pfl.sim.network import NetworkSpec
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import peers
from tests.rounds.election.test_sliced import spy

pytestmark = pytest.mark.slow
MASKED = {"privacy": "secagg+consistency", "evaluate": "none"}


@pytest.fixture
def by_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


@pytest.fixture
def tags(monkeypatch):
    counts = Counter()
    monkeypatch.setattr(Dispatch, "release", lambda dispatch, peer, body: counts.update([body.tag]))
    return counts


def round_trips(**course):
    def seconds(latency_ms):
        run = peers("fedavgm", 4, network=NetworkSpec(latency_ms=latency_ms), **course).run()
        *_, before, last = (at for at, _, event in run.events if isinstance(event, RoundEnded))
        return last - before

    return (seconds(400) - seconds(300)) / 0.2


@pytest.mark.parametrize("sliced_from", [1, 1 << 30], ids=["sliced", "whole"])
def test_a_round_takes_seven_round_trips(monkeypatch, sliced_from):
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    assert round_trips(**MASKED) == pytest.approx(7, abs=0.1)


def test_a_round_of_a_fixed_server_takes_five():
    assert round_trips(coordinator="fixed", **MASKED) == pytest.approx(5, abs=0.1)


@pytest.mark.parametrize("sliced_from", [1, 1 << 30], ids=["sliced", "whole"])
def test_a_healthy_round_asks_for_nothing_that_was_sent_ahead(monkeypatch, tags, sliced_from):
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    peers(n=4, **MASKED).run()
    assert not tags.keys() & {"MeasureExtents", "FetchSlice", "DescribeState", "Fetch"}
    assert tags["Confirm"] == 3 * 3
    assert tags["MaskedSlice"] == (3 * 2 * 4 * 3 if sliced_from == 1 else 0)


def test_a_member_that_dies_before_its_slices_leave_costs_no_second_session(monkeypatch, by_slices, tags):
    run = peers(n=6, rounds=1, **MASKED)

    async def die(slicer, peer):
        if peer.node.seat == 3:
            await asyncio.sleep(0.015)  # its hash has reached the leader by then
            run.world.kill(3, for_good=True)

    spy(monkeypatch, Slicer, "_await_turn", die)
    run.run()
    assert [event.participants for event in run.told(RoundEnded)] == [5]
    assert tags["Enlist"] == 5


@pytest.mark.smoke
def test_members_that_have_confirmed_a_sum_which_the_leader_lacks_accuse_nobody(monkeypatch, by_slices, tags):
    run = peers(n=6, rounds=1, **MASKED)
    once_made = Slicer._once_made

    async def die(slicer, node, session, place):
        part = await once_made(slicer, node, session, place)
        if node.seat == 3 and place.is_sum:
            asyncio.get_running_loop().call_later(0.05, lambda: run.world.kill(3, for_good=True))
        return part

    async def keep_from_the_leader(slicer, peer):
        if peer.node.seat == 3 and peer.seat == 0 and slicer._sums:
            await asyncio.sleep(1)

    async def stay_silent(slicer, node, request):
        await asyncio.sleep(node.seat == 3)

    monkeypatch.setattr(Slicer, "_once_made", die)
    spy(monkeypatch, Slicer, "_await_turn", keep_from_the_leader)
    spy(monkeypatch, Slicer, "answer", stay_silent)
    run.run()
    assert [event.participants for event in run.told(RoundEnded)] == [5]
    assert tags["Enlist"] == 5 + 4
    assert not [each for each in run.troubles if "has left the secure aggregation" in each]
