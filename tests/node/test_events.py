"""Events as people read them, and streams of them for listeners that may be slow."""

import asyncio
import logging
from typing import Any

import pytest

from p2pfl.errors import ComputeError, LinkTruncated, RemoteError, RemoteProtocolError, UserError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node import events
from p2pfl.node.events import EventStream, Listening, PeerJoined, RoundEnded, Waiting
from p2pfl.rounds.server.exclusion import ClientExcluded
from tests.node.kit import make

PEER = "0123456789abcdef"
SENTENCES = {
    events.Listening(("a:1", "b:2")): "listening on a:1, b:2",
    events.PeerJoined(PEER): "0123456789 joined",
    events.PeerLost(PEER, "it was cut", fault="truncated"): "0123456789 is gone: it was cut",
    events.PeerLost(PEER, "it said goodbye", fault="goodbye"): "0123456789 has left (it said goodbye)",
    events.PeerLost(PEER, "said goodbye", fault="closed"): "this node has closed its link to 0123456789",
    events.PeerUnreached("a:1", "refused", 1.25): "no link to a:1: refused (next try in 1.2 s)",
    events.PeerRefused("1.2.3.4", "garbage"): "turned 1.2.3.4 away: garbage",
    events.PeerRefused(f"relay:{PEER}/{PEER[::-1]}", "no"): "turned fedcba9876 through 0123456789 away: no",
    events.PeerMisbehaved(PEER, "lies"): "0123456789 broke the protocol: lies",
    events.HandlerFailed(PEER, "Train", "ValueError: no"): "Train of 0123456789 failed here: ValueError: no",
    events.Waiting("rain", 12.3): "waiting for rain (12 s)",
    events.RoundStarted(3, 5): "round 3 has started at this node, with 5 participants",
    events.RoundStarted(3, 1): "round 3 has started at this node",
    events.UpdateMissing(3, "bob", "it is late", "late"): "round 3 goes on without bob: it is late",
    events.CourseEnded(9, "all done"): "the course ended after round 9: all done",
}


@pytest.mark.parametrize("event", SENTENCES, ids=lambda event: type(event).__name__)
def test_each_is_one_line_for_people(event: events.Event) -> None:
    assert str(event) == SENTENCES[event]


async def test_strangers_do_not_fill_a_log() -> None:
    log, told = events.Observers(), EventStream(lambda stream: None)
    log.add(told)
    for _ in range(3):
        for _ in range(100):
            log.push(events.PeerRefused("127.0.0.1", "garbage"))
        await asyncio.sleep(1)
    log.finish()
    refusals = [event async for event in told if isinstance(event, events.PeerRefused)]
    assert len(refusals) == 15
    assert len(refusals) + sum(event.more for event in refusals) == 205  # the last 95 are told with the next one
    assert str(refusals[5]) == "turned 127.0.0.1 away: garbage ... and 95 more"


@pytest.mark.parametrize(
    ("error", "cause", "reason"),
    [
        (TimeoutError(), "late", "no answer in time"),
        (TimeoutError("the deadline"), "late", "the deadline"),
        (LinkTruncated("cut"), "lost", "cut"),
        (RemoteProtocolError("NaN"), "unusable", "NaN"),
        (ValueError("the weight"), "unusable", "the weight"),
        (RemoteError("bob", "Train", "no"), "failed", "bob failed at Train: no"),
        (ComputeError("no memory"), "failed", "no memory"),
    ],
)
def test_an_error_says_why_an_update_is_missing(error: Exception, cause: events.Cause, reason: str) -> None:
    assert events.UpdateMissing.because(3, "bob", error) == events.UpdateMissing(3, "bob", reason, cause)


def test_metrics_are_shown() -> None:
    assert str(RoundEnded(1, 2, {"loss": 0.5})) == "round 1 has ended at this node, with 2 updates  loss 0.5000"
    assert str(RoundEnded(1, 1)) == "round 1 has ended at this node"  # a site that knows nothing of the others


def nobody(_: object) -> None:
    """Whoever leaves a stream that belongs to no node."""


async def test_a_slow_listener_misses_the_oldest() -> None:
    stream = EventStream(nobody, size=3)
    for n in range(10):
        stream.push(Waiting("", n))
    assert stream.missed == 7
    stream.finish()
    assert [event.seconds async for event in stream if isinstance(event, Waiting)] == [7, 8, 9]


async def test_a_listener_is_woken_and_sees_the_end() -> None:
    stream, seen = EventStream(nobody), []

    async def listen() -> None:
        async for event in stream:
            seen.append(event)

    async with asyncio.TaskGroup() as group:
        group.create_task(listen())
        for n in range(3):
            await asyncio.sleep(1)
            stream.push(Waiting("", n))
        await asyncio.sleep(1)
        assert len(seen) == 3
        stream.finish()


async def test_the_streams_of_a_node() -> None:
    node = make(MemoryNetwork(), "a")
    with node.events() as early:
        async with node:
            with node.events() as late:
                node.emit(PeerJoined(PEER))
            node.emit(PeerJoined("after"))
        assert [type(event) for event in [event async for event in early]] == [Listening, PeerJoined, PeerJoined]
        assert [event async for event in late] == [PeerJoined(PEER)]
    with late:  # to leave twice does no harm
        pass


async def test_a_listener_that_is_cancelled_can_listen_again() -> None:
    stream = EventStream(nobody)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await anext(stream)
    stream.push(Waiting("", 1))
    assert await anext(stream) == Waiting("", 1)


async def test_an_observer_may_come_and_go_while_events_are_told() -> None:
    node = make(MemoryNetwork(), "a")
    streams: list[Any] = []

    class Curious:
        def push(self, event: events.Event) -> None:
            streams.append(node.events())

        def finish(self) -> None:
            streams.clear()

    node.observe(Curious())
    async with node:
        node.emit(Waiting("", 1))
        assert len(streams) == 2
    assert not streams


async def test_what_nobody_listens_to_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "p2pfl.events")
    node = make(MemoryNetwork(), "a")
    node.emit(events.PeerRefused("1.2.3.4", "garbage"))
    node.emit(events.PeerJoined(PEER))
    node.emit(events.HandlerFailed(PEER, "Train", "no"))  # its traceback is in the log already
    with node.events():
        node.emit(events.PeerRefused("1.2.3.4", "again"))
    told = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert told == [("WARNING", "turned 1.2.3.4 away: garbage"), ("INFO", "0123456789 joined")]


@pytest.mark.parametrize("event", SENTENCES, ids=lambda event: type(event).__name__)
def test_what_somebody_should_look_at(event: events.Event) -> None:
    troubles = (
        events.PeerUnreached, events.PeerRefused, events.PeerMisbehaved, events.HandlerFailed, events.UpdateMissing
    )  # fmt: skip
    assert isinstance(event, events.Trouble) is isinstance(event, troubles)
    assert (event.level == logging.WARNING) is isinstance(event, troubles)


async def test_a_second_reader_of_a_stream_is_told_to_have_its_own() -> None:
    stream = EventStream(nobody)
    first = asyncio.create_task(anext(stream))  # type: ignore[arg-type]  # a coroutine, here
    await asyncio.sleep(0)
    with pytest.raises(UserError, match=r"open one for each: with node\.events\(\)"):
        await anext(stream)
    stream.push(Waiting("", 1))
    assert await first == Waiting("", 1)


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("a (0123456789) is not linked", "it is not linked"),
        ("a failed to train", "it failed to train"),
        ("a tensor is missing", "a tensor is missing"),
    ],
)
def test_a_missing_peer_is_named_once(reason: str, shown: str) -> None:
    for event in (events.UpdateMissing(3, "a", reason, "lost"), ClientExcluded(3, "a", 1, reason)):
        assert str(event).endswith(f": {shown}") and event.reason == reason


async def test_an_observer_that_raises_keeps_no_link_from_being_made(caplog):
    class Broken(events.Observer):
        def push(self, event):
            if isinstance(event, PeerJoined | events.PeerLost):
                raise ValueError("closed file")

    network = MemoryNetwork()
    hub = make(network, "hub", listen="hub")
    hub.observe(Broken())
    async with hub:
        for name in ("first", "second"):
            async with make(network, name, peers=["hub"]) as site:
                await site.linked()
                await asyncio.sleep(1)
                assert [peer.id for peer in hub.peers] == [site.id]
    assert "failed at PeerJoined" in caplog.text and "failed at PeerLost" in caplog.text
