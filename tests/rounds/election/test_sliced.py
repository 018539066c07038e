"""Sums by slices give the bits of a server, whoever dies, lies or is slow."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.replica import Replica, StateDiffers
from p2pfl.node.events import AggregationFailed, PeerMisbehaved, RoundEnded, UpdateMissing
from p2pfl.rounds.election import sliced
from p2pfl.sums.sliced import parts, slicer, slicing
from p2pfl.sums.sliced.checksums import KeptUpdate, SignedChecksums, addends_hash, checksum, packed_cuts
from p2pfl.sums.sliced.events import SliceWrong, UpdateDamaged
from p2pfl.sums.sliced.parts import SumProof, signed_part
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import peers
from tests.rounds.election.test_elected import EACH

pytestmark = pytest.mark.slow
DDP = {"privacy": {"mode": "ddp", "epsilon": 8.0, "deterministic_noise": True}}
both = pytest.mark.parametrize("privacy", ["plain", "secagg+consistency"])


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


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


@pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
@pytest.mark.parametrize(
    "course", [{}, {"privacy": "secagg"}, {"privacy": "secagg", "weights": "equal", "more": DDP}], ids=str
)
def test_all_peers_add_and_nobody_fetches_from_the_leader(monkeypatch, course):
    async def refuse(*asked):
        raise AssertionError("a follower has fetched a whole tensor")

    with monkeypatch.context() as whole:
        whole.setattr(slicing, "SLICED_FROM", 1 << 30)
        unsliced = peers("fedopt", 5, **course).run()
    spy(monkeypatch, Replica, "fetch", refuse)
    sizes = sizes_by_seat(monkeypatch)
    run = peers("fedopt", 5, **course).run()
    assert {run.model(seat) for seat in range(5)} == {unsliced.model(0)}
    assert [event.metrics for event in run.told(RoundEnded)] == [event.metrics for event in unsliced.told(RoundEnded)]
    assert {len(each) for each in sizes.values()} == {3} and len(sizes) == 5


@pytest.mark.pairings
@both
@pytest.mark.parametrize("step", ["add", "whole"])
def test_the_slice_of_an_owner_that_dies_goes_to_others_in_the_same_round(monkeypatch, privacy, step):
    run = peers(n=6, privacy=privacy)

    async def die(slicer, node, *_):
        if run.told(RoundEnded) and run.world.alive(3):
            run.world.kill(3, for_good=True)

    spy(monkeypatch, Slicer, step, die)
    run.run()
    has_sent_all = step == "whole" and privacy != "plain"  # masked slices move before the leader asks
    assert [event.participants for event in run.told(RoundEnded)] == [6, 5 + has_sent_all, 5]
    assert len({run.model(seat) for seat in (0, 1, 2, 4, 5)}) == 1
    assert not run.told(AggregationFailed) and not run.told(StateDiffers)


@both
def test_an_owner_that_gives_another_slice_than_it_has_named_is_noticed_and_passed_over(monkeypatch, privacy):
    honest, add = peers(n=5, privacy=privacy, rounds=1).run(), Slicer.add

    async def lie(self, node, request):
        answer = await add(self, node, request)
        if node.seat == 2:
            added, part = self._sums.pop()
            self._sums.append((added, part._replace(entries=part.entries + np.ones_like(part.entries))))
        return answer

    monkeypatch.setattr(Slicer, "add", lie)
    run = peers(n=5, privacy=privacy, rounds=1).run()
    assert {event.peer for event in run.told(PeerMisbehaved)} == {run.world.peer_id(2)}
    assert {run.model(seat) for seat in range(5)} == {honest.model(0)}


def flipped(entries, bit=30):
    wrong = entries.copy()
    wrong.view(np.uint32)[3] ^= np.uint32(1 << bit)
    return wrong


def break_adders(monkeypatch, *seats):
    add = Slicer._sum

    def faulty(self, *arguments):
        total = add(self, *arguments)
        return flipped(total) if self.peers._node.seat in seats else total

    monkeypatch.setattr(Slicer, "_sum", faulty)


@pytest.mark.pairings
@pytest.mark.smoke
@both
@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
def test_all_name_a_broken_adder_and_others_add_its_slice_in_the_same_sum(monkeypatch, privacy, seat):
    honest = peers(n=4, privacy=privacy, rounds=2).run()
    break_adders(monkeypatch, seat)
    sizes = sizes_by_seat(monkeypatch)
    run = peers(n=4, privacy=privacy, rounds=2).run()
    assert [[event.seat for event in run.told(SliceWrong, at)] for at in range(4)] == [[seat]] * 4
    assert len(run.troubles) == 4 and len(sizes[seat]) == 1
    assert {run.model(at) for at in range(4)} == {honest.model(0)}


@pytest.mark.smoke
def test_a_sum_that_every_peer_adds_wrongly_is_given_up(monkeypatch):
    async def total(*arguments):
        totals.append(await real(*arguments))
        monkeypatch.setattr(Slicer, "_sum", add)
        return totals[-1]

    add = Slicer._sum
    real = sliced.Slicing.total
    totals = []
    break_adders(monkeypatch, 0, 1, 2)
    monkeypatch.setattr(sliced.Slicing, "total", total)
    assert peers(n=3, rounds=2).run().told(RoundEnded)[-1].participants == 3
    assert totals[0] == (None, set())


@pytest.mark.parametrize("trick", ["changes a checksum", "leaves an update out"])
def test_an_adder_cannot_make_the_checksums_fit_its_sum(monkeypatch, trick):
    add = Slicer.add

    async def cheat(self, node, request):
        if node.seat != 2:
            return await add(self, node, request)
        answer = await add(self, node, replace(request, addends=request.addends[1:]))
        added, part = self._sums.pop()
        if trick == "changes a checksum":
            zero = SignedChecksums(packed_cuts((request.start, request.stop)), checksum(np.zeros_like(part.entries)))
            zero = replace(zero, signature=part.proof.checksums[0].signature)
            part = part._replace(proof=SumProof(request.addends, [zero, *part.proof.checksums]))
        self._sums.append((replace(added, addends=addends_hash(request.addends)), part))
        return replace(answer, seconds=[0.0, *answer.seconds])

    monkeypatch.setattr(Slicer, "add", cheat)
    run = peers(n=4, privacy="secagg", rounds=1).run()
    assert {event.seat for event in run.told(SliceWrong)} == {2}
    assert [event.participants for event in run.told(RoundEnded)] == [4]


@pytest.mark.smoke
@both
def test_no_adder_is_named_for_a_sender_that_gives_each_other_checksums(monkeypatch, privacy):
    async def two_faced(node, update, wanted, cuts):
        if node.seat == 2:
            update = KeptUpdate(update.vector + wanted.start % 7, update.hash)
        return await signed_part(node, update, wanted, cuts)

    monkeypatch.setattr(slicer, "signed_part", two_faced)
    monkeypatch.setattr(parts, "_CHECKSUMS_IN_A_PAGE", 1)
    asked = []

    async def note(*_):
        asked.append(1)

    spy(monkeypatch, Slicer, "_proof_from", note)
    run = peers(n=4, privacy=privacy, rounds=1).run()
    assert [event.participants for event in run.told(RoundEnded)] == [4]
    assert asked and not run.told(SliceWrong)


@pytest.mark.pairings
@both
@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
def test_an_update_that_changes_in_its_senders_memory_is_left_out_and_no_adder_is_named(monkeypatch, privacy, seat):
    withhold = Slicer.withhold

    def decay(self, vector, digest):
        sent = withhold(self, vector, digest)
        if self.peers._node.seat == seat and not run.told(RoundEnded):
            self._update.vector = vector.copy()
            self._update.vector.view(np.uint32)[-100] ^= 1
        return sent

    monkeypatch.setattr(Slicer, "withhold", decay)
    run = peers(n=5, privacy=privacy, rounds=2)
    run.run()
    assert [event.participants for event in run.told(RoundEnded)] == [4, 5]
    assert len(run.told(UpdateDamaged, seat)) == len(run.told(UpdateDamaged)) == 1 and not run.told(SliceWrong)


@pytest.mark.parametrize(("end", "participants"), [("sender", 4), ("adder", 5)])
def test_garbled_slices_cost_an_update_only_if_two_adders_get_them(monkeypatch, end, participants):
    fetch = Slicer._fetch

    async def garble(self, node, wanted, cuts):
        part = await fetch(self, node, wanted, cuts)
        is_hit = wanted.seat == 2 if end == "sender" else node.seat == 0
        return part._replace(entries=flipped(part.entries)) if is_hit and not wanted.addends else part

    monkeypatch.setattr(Slicer, "_fetch", garble)
    run = peers(n=5, privacy="secagg", rounds=1).run()
    assert [event.participants for event in run.told(RoundEnded)] == [participants]
    assert len(run.told(UpdateMissing)) == 5 - participants and not run.told(SliceWrong)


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


@pytest.mark.smoke
async def test_an_adder_that_has_hung_is_not_planned_with_until_it_has_rested(monkeypatch):
    monkeypatch.setattr(slicing.Slicing, "_owners", lambda self, node, seats: set(seats))
    slicer = Mock(broken=set(), deadline_seconds=1, ask=lambda *_: asyncio.Future(), early_slice=lambda place: None)
    leader, node = slicing.Slicing(slicer), Mock(seat=0)
    assert await leader._ask(node, {2: Mock(start=0, stop=64)}) == {}
    for adders in [0, 1], [0, 1, 2]:
        assert [place.seat for place in leader.plan(node, "sum", [0, 1, 2], 640, is_urgent=False).sums] == adders
        await asyncio.sleep(41)
