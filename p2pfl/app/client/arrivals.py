"""Lets scripts stop in the same round: one that leaves stays until the others have the model of that round.

Otherwise the first to leave could take away the server or the majority, and the rest would wait for a round that never
reaches their loops.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.text import some
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Arrivals"]

log = logging.getLogger("p2pfl.app")

# The others are sent the model at the same time as this node, so only their transfer is left, and never a training.
# A site that this round does not ask uses up the whole wait.
_WAIT_SECONDS = 30.0


class RoundArrived(Message, reveals=Reveals.NOTHING):
    """The sender has the model of that round or of a later one, or it never trains."""


class AwaitRound(Request[RoundArrived], reveals=Reveals.NOTHING):
    """Asks for a reply once the model of a round has arrived, because the sender leaves in it. Rounds count from 0."""

    round: int


class Arrivals:
    """The role of a script's node that knows which rounds have arrived for its loop."""

    def __init__(self, node: Node) -> None:
        self.left_in: int | None = None
        """The round in which another script has last left the course."""
        self._node = node
        self._newest = -1
        self._trains = True

    def note_arrival(self, round: int) -> None:
        """The model of this round waits for the loop."""
        self._newest = max(self._newest, round)
        self._node.notify_change()

    def note_seat(self, *, trains: bool) -> None:
        """This node has its seat."""
        self._trains = trains
        self._node.notify_change()

    async def wait_for_others(self, round: int) -> None:
        """Wait until all linked scripts have the model of this round, for a limited time.

        Nodes without a script reply with an error at once. They need not wait, since they have no loop to leave.
        """
        others = [peer for peer in self._node.peers if peer.seat is not None]
        if not others:
            return
        async with self._node.ask_all(others, AwaitRound(round)) as replies:
            with suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_SECONDS):
                    async for _ in replies:
                        pass
            if late := sorted(peer.name for peer in replies.waiting):
                log.warning("round %d has not reached %s, so it cannot be the last one there", round + 1, some(late))

    @AwaitRound.handler
    async def await_round(self, request: AwaitRound, peer: Peer) -> RoundArrived:
        if peer.seat is not None:
            self.left_in = request.round
        while self._trains and self._newest < request.round:  # `note_arrival` and `note_seat` end this wait
            await self._node.change()
        return RoundArrived()
