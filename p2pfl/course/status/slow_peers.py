"""Knows the slow peers of a course among peers. Only the leader sees how long each takes, so it tells the others."""

import asyncio
from contextlib import suppress

from p2pfl.consensus.events import LeaderElected
from p2pfl.errors import P2pflError
from p2pfl.node.events import Event, PeerLost, RoundEnded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.rounds.election.peer_events import SlowPeersChanged
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["SlowPeers"]

_ANSWER_SECONDS = 10.0


class SlowNoted(Message, tag="status/slow-noted", reveals=Reveals.NOTHING):
    """The answer to NoteSlow."""


class NoteSlow(Request[SlowNoted], tag="status/slow", reveals=Reveals.NODE):
    """The seats that the leader waits for much longer than for the others. It is only shown, and decides nothing."""

    seats: list[int]


class SlowPeers:
    """A role that knows the slow peers."""

    def __init__(self) -> None:
        self.seats: frozenset[int] = frozenset()
        self._leader: int | None = None
        self._found: set[int] = set()  # by this node in any of its terms, or given up by another leader
        self._is_inherited = False  # whether the peers may still show what an earlier leader has found

    def push(self, node: Node, event: Event) -> None:
        """Follow an event of the node."""
        match event:
            case LeaderElected(term, seat):
                self._leader = seat
                self._is_inherited = term > 1
            case PeerPaceChanged(_, int(seat), pace) if pace != "in time" and _is_alive(node, seat):
                self._found.add(seat)
                self._announce(node)
            case PeerPaceChanged(_, int(seat)):
                self._found.discard(seat)
                self._announce(node)
            case PeerLost(peer) if (lost := node.members.seat_of(peer)) is not None:
                self._found.discard(lost)
            case RoundEnded():  # again and again, for peers that have come meanwhile
                self._announce(node)

    def _announce(self, node: Node) -> None:
        if self._leader != node.seat or not (self._found or self.seats or self._is_inherited):
            return
        self._is_inherited = False
        for peer in node.peers:
            if peer.seat is not None:
                node.spawn(_tell(peer, NoteSlow(sorted(self._found))))
        self._change(node, frozenset(self._found))

    @NoteSlow.handler
    async def note(self, request: NoteSlow, peer: Peer) -> SlowNoted:
        if peer.seat is not None and peer.seat == self._leader:
            node = peer.node
            self._change(node, frozenset(seat for seat in request.seats if _is_alive(node, seat)))
        return SlowNoted()

    def _change(self, node: Node, seats: frozenset[int]) -> None:
        if seats != self.seats:
            self.seats = seats
            node.emit(SlowPeersChanged(tuple(sorted(seats))))


def _is_alive(node: Node, seat: int) -> bool:
    return seat == node.seat or node.at(seat) is not None


async def _tell(peer: Peer, request: NoteSlow) -> None:
    with suppress(P2pflError, TimeoutError):  # it may be gone, or still starting; the next round tells it again
        async with asyncio.timeout(_ANSWER_SECONDS):
            await peer.ask(request)
