"""Takes simulated nodes offline and back online, as their availability says."""

import asyncio
import math
from collections.abc import Iterator
from itertools import islice

from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.sim.availability import Availability, Spell
from p2pfl.sim.network import Network

__all__ = ["Presence"]


class Presence:
    """Switches nodes between online and offline, with one timer for each node that is ever offline."""

    def __init__(self, availability: Availability, memory: MemoryNetwork, wire: Network) -> None:
        self._availability = availability
        self._memory = memory
        self._wire = wire
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def online(self, seat: int) -> bool:
        """Whether the node of this seat is online now. The node itself need not exist yet."""
        return self._availability.online(seat, asyncio.get_running_loop().time())

    def begin(self, seat: int, peer_id: str) -> None:
        """Start to switch this node between online and offline."""
        self.end(peer_id)
        if self._availability.moves(seat):
            now = asyncio.get_running_loop().time()
            passed, spell = next(found for found in enumerate(self._availability.spells(seat), 1) if found[1][1] > now)
            self._turn(peer_id, self._later(seat, passed), spell)

    def end(self, peer_id: str) -> None:
        """Stop switching this node, and bring it online."""
        if (timer := self._timers.pop(peer_id, None)) is not None:
            timer.cancel()
        self._memory.bring_online(peer_id)

    def close(self) -> None:
        """Stop switching all nodes."""
        for timer in self._timers.values():
            timer.cancel()

    def _later(self, seat: int, passed: int) -> Iterator[Spell]:
        """The remaining spells of a seat. Their random generator takes 2.5 KB, so it is made when the first is due."""
        yield from islice(self._availability.spells(seat), passed, None)

    def _turn(self, peer_id: str, spells: Iterator[Spell], first: Spell | None = None) -> None:
        online, until = first or next(spells)
        if online:
            self._memory.bring_online(peer_id)
        else:
            self._memory.take_offline(peer_id)
            self._wire.forget(peer_id)
        if until < math.inf:
            self._timers[peer_id] = asyncio.get_running_loop().call_at(until, self._turn, peer_id, spells)
