"""A node that sends numbered messages to the other of seats 1 and 2.

Its argument has the keywords of the node as JSON. It answers each line on stdin with its state.
The line "pause" ends the sending.
"""

import asyncio
import json
import random
import socket
import sys
from typing import Any

import uvloop

from p2pfl.crypto.identity import Identity
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.forwarding import wrapped
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.settings import NodeSettings
from p2pfl.wire.message import Message
from p2pfl.wire.session import SessionLimits
from p2pfl.wire.tensor import Tensors

NOISE = random.Random(0).randbytes(1_600_000)


class Numbered(Message):
    n: int
    data: Tensors


def content(n: int) -> bytes:
    """A piece of the noise that begins at another place for each message."""
    return NOISE[n : n + (1_500_000 if n % 20 == 0 else 1000)]


class Talker:
    def __init__(self) -> None:
        self.paused = False
        self.sent = 0
        self.got: list[int] = []
        self.events: list[str] = []

    @Numbered.handler
    def numbered(self, message: Numbered, peer: Peer) -> None:
        self.got.append(message.n if bytes(message.data.buffers[0]) == content(message.n) else -1)

    async def talk(self, node: Node, seat: int) -> None:
        (peer,) = await node.meet([seat])
        while not self.paused:
            self.sent += 1
            await peer.tell(Numbered(self.sent - 1, wrapped(content(self.sent - 1))))
            await asyncio.sleep(0.01)

    async def watch(self, events: Any) -> None:
        async for event in events:
            self.events.append(f"{type(event).__name__}: {event}")

    def state(self, node: Node) -> dict[str, object]:
        links = [each.link for peer in node.peers if peer.seat for each in peer.connections]
        routes = ["relayed" if link.relay else "direct" for link in links]
        return {**vars(self), "routes": routes, "addresses": node.addresses, "violations": node.violations}


async def main(options: dict[str, Any]) -> None:
    talker = Talker()
    limits = LinkLimits(**options.pop("limits", {}))
    transport = WebSocketTransport(Identity.generate(), trust=Open(insecure_open=True), limits=limits)
    settings = NodeSettings(SessionLimits(silence_seconds=60), direct_seconds=2, **options.pop("settings", {}))
    node = Node(talker, transport=transport, settings=settings, **options)
    node.spawn(talker.watch(node.events()))
    async with node:
        if node.seat:
            node.spawn(talker.talk(node, 3 - node.seat))
        while line := await asyncio.to_thread(sys.stdin.readline):
            talker.paused |= line == "pause\n"
            sys.stdout.write(json.dumps(talker.state(node)) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    socket.gethostname = lambda: "nobody-knows.invalid"
    (uvloop.run if given["seat"] == 1 else asyncio.run)(main(given))
