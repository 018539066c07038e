"""Keeps track of the clients of an open course, which join and leave at any time."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from p2pfl.errors import ConfigError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seated
from p2pfl.node.waits.deadlines import meet_within
from p2pfl.rounds.client_events import ClientJoined, ClientLeft
from p2pfl.rounds.server.absences import Absences

__all__ = ["Opening", "RollCall"]

_LINKING_SECONDS = 1.0  # for clients that arrive together with the last one that the start needs


@dataclass(frozen=True, slots=True)
class Opening:
    """The numbers of clients in an open course. They include a server that trains."""

    least: int  # to begin with
    fewest: int = 1  # for any round
    most: int = 0  # that a round may ask; 0: no limit
    first_seat: int = 0  # lower seats have no examples

    @classmethod
    def of(cls, least: int, check: Callable[[int], object], most: int = 0) -> Opening:
        """`check` raises ConfigError for a number of clients that is too small for a round; `least` is not."""
        for clients in range(1, least):
            with suppress(ConfigError):
                check(clients)
                return cls(least, clients, most)
        return cls(least, least, most)


@dataclass(slots=True, eq=False, kw_only=True)
class RollCall(Absences):
    """The absences in an open course. Only clients that were cut off a short time ago are waited for."""

    opening: Opening
    _parted: dict[str, int] = field(default_factory=dict)  # the versions of the records of clients that said goodbye

    async def begin(self, node: Node) -> None:
        """Wait for the clients with which the course begins."""
        least = max(self.opening.least, self.rules.min_clients) - self.trains
        with node.waiting("links") as reword:
            while (lacking := least - len(self._note(node))) > 0:
                reword(f"{self._missing(node, lacking)} (the course begins with {least + 1} nodes)")
                await node.change()
        await meet_within(node, self._seated(node), _LINKING_SECONDS)

    def call(self, node: Node) -> tuple[int, ...]:
        """The seats of the linked clients. Forgets those that are no longer waited for."""
        since = asyncio.get_running_loop().time() - self.rules.rejoin_seconds
        for seat, peer in list(self.known.items()):
            if node.at(seat) is not peer and peer.lost_at is not None and peer.lost_at <= since:
                self._drop(node, seat, peer)
        return self._note(node)

    def _note(self, node: Node) -> tuple[int, ...]:
        """Add new clients, and forget those that have said goodbye. Returns the seats of the linked ones."""
        for seat, peer in list(self.known.items()):
            if node.at(seat) is not peer and peer.lost_at is None:
                self._drop(node, seat, peer)
        node.want(seats := self._seated(node))
        linked = {seat: found for seat in seats if (found := node.at(seat)) is not None}
        for seat, peer in linked.items():
            if self.known.get(seat) is not peer:
                self.known[seat] = peer
                self._parted.pop(peer.id, None)
                node.emit(ClientJoined(peer.name, seat))
        self.awake = sorted(self.known)
        return tuple(linked)

    def _seated(self, node: Node) -> list[int]:
        """The seats of all known clients, except those of which nothing was heard since their goodbye."""
        return [seat for seat in seated(node, self._parted) if seat >= self.opening.first_seat]

    def _drop(self, node: Node, seat: int, peer: Peer) -> None:
        del self.known[seat]
        member = node.members.get(peer.id)
        if peer.has_left and member is not None and member.grant is not None:  # a host announces its return itself
            self._parted[peer.id] = member.version
            node.dialler.drop(peer.id)
        node.emit(ClientLeft(peer.name, seat))

    def _lacking(self, node: Node, returned: int = 0) -> int:
        least = max(1, max(self.opening.fewest, self.rules.min_clients) - self.trains)
        return max(0, least - len(self._note(node)) + returned)

    def _missing(self, node: Node, lacking: int) -> str:
        return f"{lacking} more site{'s' * (lacking > 1)}"
