"""The time that a peer gets, by recent rounds and by its record. Whole runs: test_progress.py of groups and courses."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from p2pfl import MemoryNetwork, Node
from p2pfl.node.waits.pace import LOOK_SECONDS, Pace


@asynccontextmanager
async def linked(*, pauses=False):
    """A peer, and a function that cuts it off without a word."""
    network = MemoryNetwork()
    async with (
        Node(transport=network.transport("there"), listen="there") as there,
        Node(transport=network.transport("here"), peers="there") as here,
    ):
        if pauses:
            there.announce_pauses()
        await asyncio.sleep(1)
        yield here.peer("there"), lambda: network.partition("here", "there")


def now():
    return asyncio.get_running_loop().time()


def after_rounds(peer, *seconds, **options):
    pace = Pace(**options)
    for round, each in enumerate(seconds):
        pace.answered(peer, round, each)
    return pace


def granted(pace, peer):
    """The seconds for which a peer is waited for, if it is lost now."""
    peer.lost_at = now()
    return pace.awaited_until(peer) - now()


async def seconds_until_hung_up(pace, peer, most=1000):
    began = now()
    while peer.connected and now() < began + most:
        pace.hang_up_if_frozen(peer)
        await asyncio.sleep(LOOK_SECONDS)
    return now() - began


@pytest.mark.parametrize(
    ("rounds", "limit"),
    [([15, 1, 1, 1, 1], 150), ([15, 1, 1, 1, 1, 1], 60), ([1, 15, *[1] * 19], 150), ([1, 15, *[1] * 20], 60)],
)
async def test_twenty_rounds_are_recent_but_the_first_only_for_five(rounds, limit):
    async with linked() as (peer, _):
        assert after_rounds(peer, *rounds).time_for(peer, 1, is_needed=False) == limit


async def test_a_node_that_knows_no_rounds_gives_an_hour_in_any_round():
    async with linked() as (peer, _):
        pace = Pace()
        pace.note(7, 1)
        assert pace.time_for(peer, 1, is_needed=False) == 3600


async def test_credit_is_used_up_and_grows_back():
    async with linked() as (peer, _):
        pace = Pace()
        assert granted(pace, peer) == pytest.approx(5)
        await asyncio.sleep(25)
        assert granted(pace, peer) == pytest.approx(0.5)
        await asyncio.sleep(300)
        assert granted(pace, peer) == pytest.approx(5)


async def test_a_peer_that_returns_soon_pays_only_for_that_time():
    async with linked() as (peer, _):
        pace = Pace(is_patient=True)
        assert granted(pace, peer) == pytest.approx(30)
        await asyncio.sleep(2)
        pace.returned(peer)
        assert granted(pace, peer) == pytest.approx(28, abs=0.1)


async def test_long_rounds_leave_a_lost_peer_all_of_the_rejoin_time():
    async with linked() as (peer, _):
        pace = after_rounds(peer, 600)
        for _ in range(2):
            assert granted(pace, peer) == pytest.approx(30)
            await asyncio.sleep(40)


async def test_probation_ends_and_the_time_doubles_until_the_peer_answers():
    async with linked() as (peer, _):
        pace = after_rounds(peer, 3, 3)
        assert pace.time_for(peer, 3, is_needed=False) == 60
        pace.missed(peer, 60, is_needed=False)
        assert pace.time_for(peer, 3, is_needed=False) == 6
        assert pace.time_for(peer, 3, is_needed=True) == 120
        await asyncio.sleep(600)
        pace.missed(peer, 6, is_needed=False)
        await asyncio.sleep(601)
        assert pace.time_for(peer, 3, is_needed=False) == 120
        pace.answered(peer, 1, 3)
        assert pace.time_for(peer, 3, is_needed=False) == 60


async def test_a_peer_without_credit_is_not_frozen_while_it_answers_pings():
    async with linked() as (peer, cut_off):
        pace = after_rounds(peer, 1, 1, 1)
        granted(pace, peer)
        assert await seconds_until_hung_up(pace, peer, most=10) >= 10
        cut_off()
        assert await seconds_until_hung_up(pace, peer) < 2.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "options", "seconds"),
    [
        ((10, 10, 10), {}, 20),
        ((100, *[10] * 8), {}, 20),
        ((10, 1, 1) * 3, {}, 20),
        ((10, 10), {}, 300),
        ((10, 10, 10), {"deadline_seconds": 200}, 200),
        ((10, 10, 10), {"rejoin_seconds": 1}, 100),
    ],
)
async def test_a_peer_that_has_announced_pauses_may_be_silent_for_more_than_a_round(rounds, options, seconds):
    async with linked(pauses=True) as (peer, cut_off):
        pace = after_rounds(peer, *rounds, **options)
        cut_off()
        assert seconds <= await seconds_until_hung_up(pace, peer) <= seconds + 6


async def test_the_time_in_which_this_node_did_not_look_is_no_silence_of_the_peer():
    async with linked(pauses=True) as (peer, cut_off):
        pace = after_rounds(peer, 1, 1, 1)
        cut_off()
        for _ in range(3):
            pace.hang_up_if_frozen(peer)
            await asyncio.sleep(100)
        assert peer.connected
