"""What a node takes from ends of links that do not keep to the protocol, and what it does about them."""

import asyncio
from typing import Any

import pytest

from p2pfl.errors import (
    LinkError,
    LinkRefused,
    MessageMismatch,
    RemoteError,
    RemoteProtocolError,
    RemoteUnready,
    UnknownRequest,
)
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import HandlerFailed, MessageIgnored, PeerLost, PeerMisbehaved, PeerRefused, PeerUnreached
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.packet import Packet
from tests.node.kit import QUIET, Echo, Gated, Log, Note, Ping, Pong, Stranger, make, steps, until


class Prompt:
    """Takes notes by an ordinary function."""

    @Note.handler
    def note(self, note: Note, peer: Peer) -> None: ...

    @Ping.handler
    async def ping(self, ask: Ping, peer: Peer) -> Pong:
        return Pong(ask.n)


class Strict(Echo):
    """Knows which notes nobody may send."""

    @Note.handler
    async def note(self, note: Note, peer: Peer) -> None:
        raise RemoteProtocolError(f"{note.n} is no note")


@pytest.mark.parametrize(
    ("tag", "fields", "cause", "reason"),
    [
        ("Ping", {}, "mismatch", "missing required field `n`"),
        ("Ping", {"n": "one"}, "mismatch", "Expected `int`"),
        ("Ping", {"n": 1.5}, "mismatch", "Expected `int`"),
        ("Note", {"n": 1}, "unknown", "Note is a statement here"),
        ("Later", {"n": 1}, "unknown", "nothing here handles 'Later'"),
    ],
)
async def test_asks_of_another_version_are_answered_and_are_no_violation(
    tag: str, fields: dict[str, Any], cause: str, reason: str
) -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo()) as node:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(5):
            stranger.send("ask", number, tag, fields)
        await steps()
        for number, head in enumerate(stranger.heads("fail")):
            assert head[1] == number
            assert head[3]["cause"] == cause
            assert reason in head[3]["reason"]
        assert not log.of(PeerMisbehaved)
        assert node.statistics().violations == 0
        assert len(log.of(MessageIgnored)) == (cause == "mismatch")
        stranger.send("ask", 7, "Ping", {"n": 1, "newer": {"tensors": 1}})
        await steps()
        assert [head[3] for head in stranger.heads("reply")] == [{"n": 2}]


@pytest.mark.parametrize("role", [Echo, Prompt])
async def test_statements_of_another_version_are_ignored_and_told_of_once_for_each_type(role: type[Any]) -> None:
    network = MemoryNetwork()
    async with make(network, "a", role()) as node:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(100):  # three times the window: their places are given back
            stranger.send("tell", number, ("Later", "Ping", "Pong", "", "Note")[number % 5])
            await asyncio.sleep(1)
        assert node.peer("s").connected
        assert node.statistics().violations == 0
        assert [(event.peer, event.message) for event in log.of(MessageIgnored)] == [
            ("s", "Later"), ("s", "Ping"), ("s", "Pong"), ("s", ""), ("s", "Note"),
        ]  # fmt: skip
        assert str(log.of(MessageIgnored)[0]) == (
            "s sent a message that this node cannot use: nothing here handles 'Later'; is its program newer or older?"
        )
        other = await Stranger.dial(network, "t", "a")
        other.send("tell", 1, "Later")
        await asyncio.sleep(1)
        assert [event.peer for event in log.of(MessageIgnored)][5:] == ["t"]


async def test_types_that_a_peer_makes_up_are_told_of_within_bounds() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo(), settings=QUIET) as node:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(300):
            stranger.send("tell", number, f"{number}" + "x" * 1000)
            await asyncio.sleep(1)
        assert len(log.of(MessageIgnored)) == 100
        assert max(len(event.message) for event in log.of(MessageIgnored)) == 40


async def test_violations_strike_three_times_and_then_cut_the_link() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Strict()) as node:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        for number in (1, 2):
            stranger.send("tell", number, "Note", {"n": 0})
        await asyncio.sleep(1)
        assert node.peer("s").connected
        stranger.send("tell", 3, "Note", {"n": 0})
        await asyncio.sleep(1)
        assert not node.peer("s").connected
        assert len(log.of(PeerMisbehaved)) == 3
        (lost,) = log.of(PeerLost)
        assert "too many violations" in lost.reason

        again = await Stranger.dial(network, "s", "a")  # it stays outside for ten minutes
        assert isinstance(await again.inbox.closed(), LinkRefused)
        assert not node.peer("s").connected
        (refused,) = log.of(PeerRefused)
        assert str(refused) == "turned s away: s broke the protocol too often: links are blocked for another 599 s"
        await asyncio.sleep(600)
        again = await Stranger.dial(network, "s", "a")
        again.send("ask", 1, "Ping", {"n": 1})
        await asyncio.sleep(1)
        assert again.heads("reply")


async def test_the_next_quarantine_is_twice_as_long() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Strict(), settings=QUIET) as node:
        for term in (600, 1200, 2400):
            stranger = await Stranger.dial(network, "s", "a")
            for number in (1, 2, 3):
                stranger.send("tell", number, "Note", {"n": 0})
            await stranger.inbox.closed()
            assert node.peer("s").quarantine_seconds == term
            await asyncio.sleep(term)
            assert node.peer("s").quarantine_seconds == 0


async def test_one_violation_too_many_ends_all_links_and_is_counted_once() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Strict(), settings=QUIET) as node:
        strangers = [await Stranger.dial(network, "s", "a") for _ in range(3)]
        await steps()
        assert len(node.peer("s").connections) == 3
        for number in (1, 2):
            strangers[0].send("tell", number, "Note", {"n": 0})
        strangers[1].send("reply", 1)  # which ends that link by itself
        for stranger in strangers:
            await stranger.inbox.closed()
        assert not node.peer("s").audible
        assert node.statistics().violations == 3


async def test_nobody_in_quarantine_is_dialled() -> None:
    """Neither by who keeps links up nor by who calls once; the next try is when it is over."""
    network = MemoryNetwork()
    async with make(network, "s", seat=1) as other, make(network, "a", peers=["s"], settings=QUIET) as node:
        await until(lambda: node.peer("s").connected and node.at(1) is not None)
        log, dials = Log(node), network._dials
        for _ in range(3):
            node.peer("s").strike("a violation")
        await asyncio.sleep(100)
        assert not await node.call([1])
        assert network._dials == dials
        kept, called = log.of(PeerUnreached)
        assert "s broke the protocol too often: links are blocked for another 599 s" in str(kept)  # after a pause
        assert kept.retry_seconds == pytest.approx(600, abs=1)
        assert "links are blocked for another 500 s" in called.reason
        await asyncio.sleep(510)
        assert node.peer("s").connected
        assert other.peer("a").connected


async def test_what_a_peer_provokes_fills_no_log(caplog: pytest.LogCaptureFixture) -> None:
    """At most ten lines a second; the next line says how many were held back."""
    network = MemoryNetwork()
    async with make(network, "a", Strict(), settings=QUIET) as node, make(network, "b", Echo(), peers=["a"]) as honest:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(62):
            stranger.send("ask", number, "Ping", {"n": -1})
        await asyncio.sleep(0.1)
        assert len(stranger.heads("fail")) == 62
        assert len(log.of(HandlerFailed)) == len(caplog.records) == 5
        with pytest.raises(RemoteError):
            await honest.peer("a").ask(Ping(-1))  # others are spoken of all the same
        assert [event.peer for event in log.of(HandlerFailed)] == ["s"] * 5 + ["b"]
        await asyncio.sleep(0.2)
        stranger.send("tell", 70, "Note", {"n": 0})  # the lines of all kinds are counted together
        await asyncio.sleep(1)
        (event,) = log.of(PeerMisbehaved)
        assert event.reason == "0 is no note ... and 57 more"
        assert node.statistics().handler_failures == 63


async def test_strikes_are_forgotten() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Strict(), settings=QUIET) as node:
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(1, 10):
            stranger.send("tell", number, "Note", {"n": 0})
            await asyncio.sleep(301)
        assert node.peer("s").connected


@pytest.mark.parametrize(
    "head",
    [
        ("reply", 7, "Pong", {"n": 1}),
        ("fail", 7, "", {"reason": "x"}),
        ("credit", 32),
        (1, 1),
        ("ask", -1, "Ping", {"n": 1}),
        ("ask", 1.5, "Ping", {"n": 1}),
        ("ask", 1, None, {"n": 1}),
        ("ask", 1, "Ping", [1]),
    ],
)
async def test_what_breaks_the_session_ends_the_link(head: tuple[Any, ...]) -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo()) as node:
        log = Log(node)
        stranger = await Stranger.dial(network, "s", "a")
        stranger.send(*head)
        await stranger.inbox.closed()
        await steps()
        assert not node.peer("s").connected
        assert len(log.of(PeerMisbehaved)) == 1


@pytest.mark.parametrize("head", [("hello", 1), ("hello", 1, "Ping", {"n": 1}), ("credit", 0, "", {"more": 1})])
async def test_what_a_later_version_may_say_is_ignored(head: tuple[Any, ...]) -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo()) as node:
        stranger = await Stranger.dial(network, "s", "a")
        stranger.send(*head)
        stranger.link.send(Packet(b'["ask",1,"Ping",{"n":1},{"newer":1},2]'))
        await steps()
        assert [head[3] for head in stranger.heads("reply")] == [{"n": 2}]
        assert node.statistics().violations == 0


async def test_more_asks_than_the_window_end_the_link() -> None:
    network, role = MemoryNetwork(), Gated()
    async with make(network, "a", role):
        stranger = await Stranger.dial(network, "s", "a")
        for number in range(257):
            stranger.send("ask", number, "Ping", {"n": number})
        assert isinstance(await stranger.inbox.closed(), LinkError)
        await steps()
        assert role.running == 0


async def ask_a_stranger(node: Node, stranger: Stranger) -> asyncio.Task[Pong]:
    await until(lambda: node.peer("s").connected)
    asking = asyncio.create_task(node.peer("s").ask(Ping(1)))
    await until(lambda: stranger.heads("ask"))
    return asking


@pytest.mark.parametrize(("tag", "fields"), [("Pong", {"n": "1"}), ("Pong", {}), ("Note", {"n": 1}), ("", {})])
async def test_a_reply_of_another_version_fails_the_ask_and_is_no_violation(tag: str, fields: dict[str, Any]) -> None:
    network = MemoryNetwork()
    async with make(network, "a") as node:
        stranger = await Stranger.dial(network, "s", "a")
        asking = await ask_a_stranger(node, stranger)
        stranger.send("reply", stranger.heads("ask")[0][1], tag, fields)
        with pytest.raises(MessageMismatch) as caught:
            await asking
        assert (caught.value.node, caught.value.request) == ("s", "Ping")
        assert node.statistics().violations == 0
        assert node.peer("s").connection().session.idle


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        ({"reason": "x", "cause": "unknown"}, UnknownRequest),
        ({"reason": "x", "cause": "mismatch"}, MessageMismatch),
        ({"reason": "x", "cause": "unready"}, RemoteUnready),
        ({"reason": "x", "cause": ""}, RemoteError),
        ({"reason": "x", "cause": "of a later version"}, RemoteError),
        ({"reason": 1, "cause": []}, RemoteError),
        ({}, RemoteError),
    ],
)
async def test_the_error_tells_whether_the_peer_knows_the_request(
    answer: dict[str, Any], failure: type[RemoteError]
) -> None:
    network = MemoryNetwork()
    async with make(network, "a") as node:
        stranger = await Stranger.dial(network, "s", "a")
        asking = await ask_a_stranger(node, stranger)
        stranger.send("fail", stranger.heads("ask")[0][1], "", answer)
        with pytest.raises(RemoteError) as caught:
            await asking
        assert type(caught.value) is failure
        assert node.statistics().violations == 0


async def test_a_link_that_ends_for_a_violation_blames_who_was_asked() -> None:
    """Not whoever asked us to ask: a LinkError of kind RemoteProtocolError in a handler is a strike for its asker."""

    class Relay:
        @Ping.handler
        async def ping(self, ask: Ping, peer: Peer) -> Pong:
            return await node.peer("s").ask(ask)

    network = MemoryNetwork()
    async with make(network, "a", Relay()) as node, make(network, "honest", peers=["a"]) as honest:
        stranger = await Stranger.dial(network, "s", "a")
        await until(lambda: honest.peer("a").connected and node.peer("s").connected)
        asking = asyncio.create_task(honest.peer("a").ask(Ping(1)))
        await until(lambda: stranger.heads("ask"))
        stranger.send("reply", 99)
        with pytest.raises(RemoteError, match="ask 99 arrived, which is not open"):
            await asking
        assert node._peers.of("honest")._strikes is None, "it has no violation"
