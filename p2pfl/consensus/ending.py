"""The end of a course among peers. Each peer tells all others, since the leader may die before it has told them."""

import asyncio
import math
from contextlib import suppress

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.journal.certificate import Certificate
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import peer_at, was_linked
from p2pfl.node.waits.deadlines import change_by
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Conclude", "Concluded", "tell_end"]

_SLOWEST = 1 << 20  # assumed lowest total rate, in bytes per second, at which peers fetch the last state
_RETRY_SECONDS = 1.0  # wait before asking a node again that could not save the end; its disk may have been full


class Concluded(Message, reveals=Reveals.NOTHING):
    """The sender has saved the end of the course."""


class Conclude(Request[Concluded], reveals=Reveals.DIGESTS, task="take the last round"):
    """The course is over. `certificate` belongs to its last round."""

    certificate: Certificate


async def tell_end(node: Node, consensus: ConsensusDriver, seconds: float, nbytes: int, began: float | None) -> None:
    """Tell the linked members that the course is over. They have `seconds` to answer, and time to fetch `nbytes`.

    `began`: the start of this node, if it also waits for voters that are away. These have `seconds` from their loss, or
    from that start if it has not met them.
    """
    certificate, clock, told = consensus.committed, asyncio.get_running_loop().time, set[Peer]()
    assert certificate is not None, "a finished course has a committed round"
    ended = clock()
    voters: dict[int, Peer | None] = {}
    seatless: set[Peer] = set()  # they may say goodbye only to start again in this run

    def away_since(peer: Peer | None, start: float) -> float:
        if peer is None or not was_linked(peer):
            return start
        if peer in told:
            return -math.inf
        return ended if peer.connected or peer in seatless else peer.lost_at or -math.inf

    while True:
        looked, untold = node.changes, [peer for peer in consensus.members() if peer not in told]
        asking = node.ask_all(untold, Conclude(certificate))
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds + nbytes * len(untold) / _SLOWEST), asking as replies:
                async for peer, _ in replies:
                    told.add(peer)
                    consensus.informed.add(peer.id)
        for seat in set(consensus.voters) - {node.seat}:  # one that returns without its folder claims no seat at first
            voters[seat] = peer_at(node, seat) or voters.get(seat)
        seatless |= {peer for peer in voters.values() if peer is not None and peer.connected and peer.seat is None}
        others = (*voters.values(), *consensus.members())  # a newcomer does not vote yet, and may still be starting
        if began is None or all(away_since(peer, began) + seconds <= clock() for peer in others):
            return
        with node.waiting("peers that have missed the end of the course"):
            await change_by(node, looked, clock() + _RETRY_SECONDS)
