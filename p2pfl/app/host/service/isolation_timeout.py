"""Stops a node with exit code 75 after too long without any peer, so that a service manager can react."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from p2pfl.errors import PeersLost
from p2pfl.node.events import Event, PeerJoined, PeerLost, RoundEnded
from p2pfl.node.node import Node

__all__ = ["patience"]


@asynccontextmanager
async def patience(node: Node, seconds: float, *, resuming: bool) -> AsyncIterator[None]:
    """Raise PeersLost in the block after `seconds` without any link and without the end of a round; 0: never.

    The time starts after the first link has been lost. If this node is `resuming`, it starts at once.
    """
    expired = False
    try:
        async with asyncio.timeout(seconds if seconds and resuming else None) as limit:
            solitude = _Solitude(node, limit, seconds)
            if seconds:
                node.observe(solitude)
            try:
                yield
            finally:
                solitude.over = True
                expired = limit.expired()
    except TimeoutError as error:
        if not expired:
            raise
        raise PeersLost(
            f"this node had no link to any node of the course for {seconds:g} s; committed rounds are safe: start this "
            "command again when the other nodes are back"
        ) from error


@dataclass(slots=True, eq=False)
class _Solitude:
    """Observes a node, and runs the timeout only while the node has no link."""

    node: Node
    limit: asyncio.Timeout
    seconds: float
    over: bool = False

    def push(self, event: Event) -> None:
        if self.over:
            return
        if isinstance(event, PeerJoined):
            self.limit.reschedule(None)
        elif self.node.peers:
            return
        elif isinstance(event, PeerLost) or (isinstance(event, RoundEnded) and self.limit.when() is not None):
            self.limit.reschedule(asyncio.get_running_loop().time() + self.seconds)

    def finish(self) -> None:
        self.over = True
