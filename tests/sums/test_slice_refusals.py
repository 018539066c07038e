"""A member refuses slices that do not fit together, and requests for those that it does not have."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.errors import ImpossibleValue, PeerUnreachable, RemoteProtocolError, RequestOutdated
from p2pfl.sums.sliced.checksums import KeptUpdate
from p2pfl.sums.sliced.events import UpdateDamaged
from p2pfl.sums.sliced.messages import MOST_SLICES, AddSlice, FetchPiece, FetchSlice
from p2pfl.sums.sliced.parts import SumProof
from p2pfl.sums.sliced.pieces import PieceSlicer
from p2pfl.sums.sliced.recipe import Addend, Slice, SlicePlace, SlicePlan
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.sliced.space import WordSpace
from tests.sums.session import signer

FIRST = Slice(0, "hash", 0, 4)
ASKER = SimpleNamespace(node=SimpleNamespace(seat=0))


def slicer():
    return Slicer(SimpleNamespace(), 8, "f32", deadline_seconds=1)


@pytest.mark.parametrize("cuts", [(0, 5, 8), (0, 4, 4), (-1, 0, 4), (0, *range(4, MOST_SLICES + 5))], ids=len)
def test_cuts_must_rise_and_have_the_slice(cuts):
    FetchSlice(FIRST, (0, 4, 8))
    with pytest.raises(ImpossibleValue, match="cuts"):
        FetchSlice(FIRST, cuts)


def test_a_proof_has_no_negative_page():
    with pytest.raises(ImpossibleValue, match="negative"):
        FetchSlice(FIRST, proof_from=-1)


@pytest.mark.parametrize("addends", [[], [Addend(0, "a"), Addend(0, "b")], [Addend(0, "a", weight=0)]], ids=len)
def test_addends_have_different_seats_and_positive_weights(addends):
    with pytest.raises(ImpossibleValue, match="different seats"):
        AddSlice(addends, 0, 4)


@pytest.mark.parametrize(
    "places",
    [[(0, 0, 4), (1, 5, 8)], [(0, 0, 4), (1, 4, 9)], [(0, 0, 4)], [(0, 0, 8), (1, 8, 8)]],
    ids=["gap", "too long", "too short", "empty"],
)
async def test_slices_must_cover_the_sum(places):
    plan = SlicePlan("session", (0, 1), tuple(SlicePlace(*place, is_sum=True) for place in places))
    with pytest.raises(RemoteProtocolError, match="do not fit"):
        slicer().follow(None, plan)
    with pytest.raises(RemoteProtocolError, match="do not fit"):
        await slicer().whole(None, tuple(Slice(seat, "hash", start, stop, "addends") for seat, start, stop in places))


def test_no_memory_is_taken_for_a_slice_beyond_the_update():
    with pytest.raises(RemoteProtocolError, match="no entries 4 to 9"):
        slicer()._length(SlicePlace(0, 4, 9, is_sum=False))


def test_a_slice_that_was_not_added_or_is_given_up_is_outdated():
    with pytest.raises(RequestOutdated):
        slicer()._made_part(FIRST.place)
    space = WordSpace(np.zeros(8, np.uint32))
    space.give_up()
    with pytest.raises(RequestOutdated):
        space.lend(0, 4)


async def test_a_proof_needs_a_checksum_of_each_addend_and_holds_only_for_them():
    proof = SumProof([Addend(0, "hash")], [])
    assert not proof.is_signed(None, None)
    assert not await proof.confirms(Slice(0, "hash", 0, 4, "other addends"), np.zeros(4, np.uint32))


def keeping_a_large_update():
    slicer = PieceSlicer(SimpleNamespace(asker=lambda peer: asyncio.sleep(0)))
    slicer._update = KeptUpdate(np.arange(8, dtype=np.uint32), "hash")
    slicer._space = WordSpace(slicer._update.vector)
    return slicer


async def test_a_large_update_is_given_only_within_its_plan_and_its_size():
    slicer = keeping_a_large_update()
    with pytest.raises(RequestOutdated, match="plan"):
        await slicer.fetch_slice(FetchSlice(FIRST, (0, 4, 9)), ASKER)
    with pytest.raises(RequestOutdated, match="in pieces"):
        await slicer.fetch_piece(FetchPiece(Slice(0, "hash", 0, 9), 0, 9), ASKER)


async def test_a_large_update_that_has_changed_in_memory_is_not_signed():
    slicer, events = keeping_a_large_update(), []
    slicer._update.vector[0] ^= 1
    node = SimpleNamespace(
        id=signer(0).peer_id, seat=0, emit=events.append, transport=SimpleNamespace(signer=signer(0))
    )
    with pytest.raises(RequestOutdated, match="changed in memory"):
        await slicer.fetch_slice(FetchSlice(FIRST, (0, 4, 8)), SimpleNamespace(node=node))
    assert [type(event) for event in events] == [UpdateDamaged]


@pytest.mark.parametrize("is_closed_meanwhile", [False, True])
async def test_an_overwritten_update_is_given_only_if_it_can_be_made_again(is_closed_meanwhile):
    async def remake():
        slicer.close_sum()
        return np.arange(8, dtype=np.uint32), "hash"

    slicer = keeping_a_large_update()
    slicer._space.take([(0, 8)])
    if is_closed_meanwhile:
        slicer.allow_overwriting(remake)
    with pytest.raises(RequestOutdated, match="does not have that slice"):
        await slicer.fetch_piece(FetchPiece(FIRST, 0, 4), ASKER)


async def test_a_slice_without_a_proof_gives_none():
    slicer = keeping_a_large_update()
    added = Slice(0, "hash", 0, 4, "addends")
    slicer._sums.append((added, SimpleNamespace(proof=None)))
    with pytest.raises(RequestOutdated, match="no proof"):
        await slicer.fetch_slice(FetchSlice(added, proof_from=0), ASKER)


async def test_a_seat_that_is_absent_gives_no_slice():
    member = slicer()
    member.absent.add(0)
    with pytest.raises(PeerUnreachable, match="seat 0"):
        await member._linked(SimpleNamespace(at=lambda seat: None), FIRST.place)
