"""Nodes with different protocol numbers refuse each other, and the user learns once who must upgrade."""

import asyncio
import logging

import pytest

from p2pfl import Node, NodeSettings
from p2pfl.errors import VersionMismatch
from p2pfl.link.encrypted.handshake import PROTOCOL, offered_subprotocols
from p2pfl.peer_protocol.member.quiet_log import QuietLog
from p2pfl.terminal.logs import NodeLog
from tests.link.other_protocols import HELLOS, other_listener, say_hello

each_hello = pytest.mark.parametrize(("hello", "who"), HELLOS, ids=["older", "newer"])
QUICK = NodeSettings(backoff_first_seconds=0.01, backoff_most_seconds=0.01)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def reporting(node: Node, reader: str, *listed: str) -> Node:
    """The node with the log of a group, or with that of a host or a standing site."""
    if reader == "group":
        node.observe(QuietLog(node, listed, lambda: True))
    else:
        NodeLog(node)
    return node


@each_hello
async def test_a_dial_fails_with_the_host_that_must_upgrade(hello: str, who: str) -> None:
    async with other_listener(hello) as listener, Node() as node:
        with pytest.raises(VersionMismatch, match=who) as caught:
            await node.transport.dial(listener.address)
    assert caught.value.fault == "protocol"


@each_hello
@pytest.mark.parametrize("reader", ["group", "host"])
async def test_a_node_says_once_that_a_caller_has_another_protocol(caplog, reader: str, hello: str, who: str) -> None:
    async with reporting(Node(listen="127.0.0.1:0"), reader) as node:
        for _ in range(4):
            refusal = await say_hello(node.addresses[0], hello)
            assert refusal.status == 426
            assert refusal.headers["Sec-WebSocket-Protocol"] == ", ".join(offered_subprotocols())
    [line] = warnings_in(caplog)
    assert who in line


@each_hello
@pytest.mark.parametrize("reader", ["group", "host"])
async def test_a_node_says_once_that_a_listed_host_has_another_protocol(
    caplog, reader: str, hello: str, who: str
) -> None:
    async with other_listener(hello) as listener:
        node = Node(peers=listener.address, settings=QUICK)
        async with reporting(node, reader, listener.address):
            while listener.dials < 5:  # noqa: ASYNC110 - it dials on, since the other host may be upgraded
                await asyncio.sleep(0.01)
    [line] = warnings_in(caplog)
    assert who in line
    assert listener.address in line


async def test_a_stranger_that_claims_many_numbers_gets_one_line_and_ends_no_link(caplog) -> None:
    node = reporting(Node(listen="127.0.0.1:0"), "group")
    async with node, Node(peers=node.addresses[0]) as member:
        [peer] = await member.linked()
        link = peer.connection().link
        for number in range(PROTOCOL + 1, PROTOCOL + 30):
            await say_hello(node.addresses[0], f"p2pfl.v{number}.aesgcm")
        assert node.is_running
        assert peer.connection().link is link
        assert len(warnings_in(caplog)) == 1
