"""Requests that a round has gone on without. They stay open, since only an answer tells slow from hung."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.stragglers import StragglerWatch

__all__ = ["OverdueRequests"]


@dataclass(frozen=True, slots=True)
class _Overdue:
    round: int
    answer: asyncio.Future[Any]


class OverdueRequests:
    """At most one for each seat. Rounds leave these seats alone, since another request would end their work."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self.by_seat: dict[int, _Overdue] = {}
        self.on_free: Callable[[], None] = lambda: None
        """Called when a seat has left `by_seat`."""

    def add(self, peer: Peer, answer: asyncio.Future[Any], watch: StragglerWatch) -> None:
        """Listen for an answer that `watch` has given up. Cancelling `answer` must withdraw its request."""
        seat = seat_of(peer)
        if seat in self.by_seat:  # the older request times the work from its start
            answer.cancel()
            return

        def end(_: object) -> None:
            expiry.cancel()
            del self.by_seat[seat]
            self.on_free()
            if not answer.cancelled() and answer.exception() is None:
                self._pace.answered_late(peer, watch.round, watch.seconds, watch.call)

        expiry = asyncio.get_running_loop().call_later(self._pace.overdue(peer, watch.call), answer.cancel)
        self.by_seat[seat] = _Overdue(watch.round, answer)
        answer.add_done_callback(end)

    def withdraw(self, seats: Iterable[int], *, before_round: int) -> None:
        """End these seats' work on past rounds, because they are needed for other work."""
        needed = set(seats) if self.by_seat else ()
        for seat, overdue in self.by_seat.items():
            if seat in needed and overdue.round < before_round:
                overdue.answer.cancel()

    def close(self) -> None:
        """Withdraw all requests."""
        for overdue in self.by_seat.values():
            overdue.answer.cancel()
