"""Sums by slices give the bits of a server, whoever dies, lies or is slow."""

import asyncio

import numpy as np
import pytest

from p2pfl.group.driver import ConsensusDriver
from p2pfl.group.replica import Replica, StateDiffers
from p2pfl.node.events import AggregationFailed, PeerMisbehaved, RoundEnded
from p2pfl.rounds.election import sliced
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import peers
from tests.rounds.election.test_elected import EACH

DDP = {"privacy": {"mode": "ddp", "epsilon": 8.0, "deterministic_noise": True}}
both = pytest.mark.parametrize("privacy", ["plain", "secagg+consistency"])


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(sliced, "SLICED_FROM", 1)


def spy(monkeypatch, owner, name, before):
    """Await `before(self, *arguments)` ahead of each call of a method."""
    method = getattr(owner, name)

    async def spied(self, *arguments):
        await before(self, *arguments)
        return await method(self, *arguments)

    monkeypatch.setattr(owner, name, spied)


def sizes_by_seat(monkeypatch):
    """The lengths of the slices that each seat adds, filled in while a course runs."""
    sizes = {}

    async def note(slicer, node, request):
        sizes.setdefault(node.seat, []).append(request.stop - request.start)

    spy(monkeypatch, Slicer, "add", note)
    return sizes


@pytest.mark.parametrize("name", EACH)
def test_each_algorithm_gives_the_bits_of_a_fixed_server(name):
    fixed = peers(name, coordinator="fixed", server_trains=False).run()
    run = peers(name, server_trains=False).run()
    assert [run.model(seat) for seat in range(4)] == [fixed.model(seat) for seat in range(4)]
    assert not run.told(StateDiffers)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
@pytest.mark.parametrize(
    "course", [{}, {"privacy": "secagg"}, {"privacy": "secagg", "weights": "equal", "more": DDP}], ids=str
)
def test_all_peers_add_and_nobody_fetches_from_the_leader(monkeypatch, course):
    async def refuse(*asked):
        raise AssertionError("a follower has fetched a whole tensor")

    with monkeypatch.context() as whole:
        whole.setattr(sliced, "SLICED_FROM", 1 << 30)
        unsliced = peers("fedopt", 5, **course).run()
    spy(monkeypatch, Replica, "fetch", refuse)
    sizes = sizes_by_seat(monkeypatch)
    run = peers("fedopt", 5, **course).run()
    assert {run.model(seat) for seat in range(5)} == {unsliced.model(0)}
    assert [event.metrics for event in run.told(RoundEnded)] == [event.metrics for event in unsliced.told(RoundEnded)]
    assert {len(each) for each in sizes.values()} == {3} and len(sizes) == 5


@both
@pytest.mark.parametrize("step", ["add", "whole"])
def test_the_slice_of_an_owner_that_dies_goes_to_others_in_the_same_round(monkeypatch, privacy, step):
    run = peers(n=6, privacy=privacy)

    async def die(slicer, node, _):
        if run.told(RoundEnded) and run.world.alive(3):
            run.world.kill(3, for_good=True)

    spy(monkeypatch, Slicer, step, die)
    run.run()
    assert [event.participants for event in run.told(RoundEnded)] == [6, 5, 5]
    assert len({run.model(seat) for seat in (0, 1, 2, 4, 5)}) == 1
    assert not run.told(AggregationFailed) and not run.told(StateDiffers)


@both
def test_an_owner_that_gives_another_slice_than_it_has_named_is_noticed_and_passed_over(monkeypatch, privacy):
    honest, add = peers(n=5, privacy=privacy, rounds=1).run(), Slicer.add

    async def lie(self, node, request):
        answer = await add(self, node, request)
        if node.seat == 2:
            digest, start, total = self._sums.pop()
            self._sums.append((digest, start, total + np.ones_like(total)))
        return answer

    monkeypatch.setattr(Slicer, "add", lie)
    run = peers(n=5, privacy=privacy, rounds=1).run()
    assert {event.peer for event in run.told(PeerMisbehaved)} == {run.world.peer_id(2)}
    assert {run.model(seat) for seat in range(5)} == {honest.model(0)}


def test_a_slow_peer_gets_a_smaller_slice_and_the_bits_stay(monkeypatch):
    more = {"model": {"name": "mlp", "hidden": [64]}}
    expected, sizes = peers(n=5, rounds=4, more=more).run().model(0), sizes_by_seat(monkeypatch)

    async def dawdle(consensus, peer):
        if peer.node.seat == 4 and peer.seat is not None:
            await asyncio.sleep(0.5)

    run = peers(n=5, rounds=4, more=more)
    spy(monkeypatch, ConsensusDriver, "asker", dawdle)
    assert run.run().model(0) == expected
    assert sizes[4] == sorted(sizes[4], reverse=True) and sizes[4][-1] < sizes[1][-1] / 4


@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
def test_a_peer_behind_a_relay_gets_no_slice(monkeypatch, seat):
    expected, sizes, run = peers(n=5).run().model(0), sizes_by_seat(monkeypatch), peers(n=5)

    async def mark(slicing, node, *_):
        link = node.at(2).connection().link
        monkeypatch.setattr(type(link), "relay", property(lambda each: "a relay" * (each is link or seat == 0)))

    spy(monkeypatch, sliced.Slicing, "total", mark)
    assert run.run().model(2) == expected
    assert set(range(5)) - set(sizes) == {seat}
