"""The seats of an open course with an elected server. Every member gives seats, and remembers all that it has seen."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, islice

from p2pfl.app.host.joining.seats import Join, SeatAllocator, SeatAnswer
from p2pfl.errors import ConfigError, JournalError
from p2pfl.node.node import Node
from p2pfl.node.overlay.seats import default_seat
from p2pfl.node.peer import Peer
from p2pfl.rounds.durable import NotDurable, RoundCommitted

__all__ = ["SeatRegister"]

_MAX_TOLD = 500  # holders in one answer, which has to fit a message head


@dataclass
class SeatRegister(SeatAllocator):
    """A seat stays with its first node for good. If members disagree about it, the voters of a committed round count.

    Members do not consult each other. So only the author counts upwards, and the others begin at a random seat.
    """

    author: str = field(kw_only=True)
    parts: Sequence[int] = field(kw_only=True)  # see OpenSeats

    def __post_init__(self) -> None:
        super().__post_init__()
        self._holders = {**self.members.reserved, **self._holders, self.own_seat: self.members.own.id, 0: self.author}
        self.members.reserve(self._holders)

    @Join.handler
    async def join(self, request: Join, peer: Peer) -> SeatAnswer:
        if peer.id == self.author:  # it would take itself for the only voter again
            return SeatAnswer(None, "this node began the run, and lacks its run folder; join with another --identity")
        self._note({})
        answer = await super().join(request, peer)
        return replace(answer, taken={each: seat for seat, each in islice(self.members.reserved.items(), _MAX_TOLD)})

    async def watch(self, node: Node) -> ConfigError | None:
        """Store the seat of each new member. Returns if two members gave this node's seat away at the same time."""
        is_new = self.own_seat > 0 and self.journal is not None and self.journal.last() is None
        with node.events() as events:
            async for event in events:
                committed = event.certificate if isinstance(event, RoundCommitted) else None
                is_new &= committed is None
                if is_new and sum((each.run, each.seat) == (self.run_name, self.own_seat) for each in node.members) > 1:
                    return ConfigError(f"another node has seat {self.own_seat} too; add --fresh, with another --seat")
                if self._note({} if committed is None else committed.voters):
                    try:
                        await self._save()
                    except JournalError as error:
                        node.emit(NotDurable("the list of seats", str(error)))
        return None

    def _note(self, voters: Mapping[str, int]) -> bool:
        """Reserve the seats of these voters, and of all nodes in the run. Returns whether that is news."""
        members, before = self.members, dict(self.members.reserved)
        seats = {each.id: members.seat_of(each.id) for each in members if each.run == self.run_name}
        members.reserve({seat: holder for holder, seat in (*seats.items(), *voters.items()) if seat is not None})
        self._holders |= members.reserved
        return members.reserved != before

    def _hint(self, name: str, wanted: int | None = None) -> str:
        return ""  # --gone frees no seat here

    def _seat_for(self, request: Join, peer_id: str) -> int | None:
        """A free seat, with the part of a common data set that the fewest linked nodes have."""
        if self.seat_of(peer_id) is not None or request.seat is not None:
            return super()._seat_for(request, peer_id)
        here = (seat for seat, holder in self._holders.items() if seat == self.own_seat or self.linked(holder))
        shared = Counter(self.parts.index(seat) for seat in here if seat in self.parts)
        first = default_seat(self.run_name, peer_id) // 2 if self.own_seat else 1
        free = islice((seat for seat in count(first) if seat not in self._holders), len(self.parts))
        return min(free, key=lambda seat: shared[self.parts.index(seat)])
