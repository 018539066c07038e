"""Tells the nodes that get this node's updates when it cannot save its rounds, and hears the same from others."""

import asyncio
import time
from contextlib import suppress
from typing import NamedTuple

from p2pfl.course.status.rounds import RoundTracker
from p2pfl.errors import P2pflError
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["DiskFailure", "DiskReports"]

_ANSWER_SECONDS = 10.0


class DiskNoted(Message, tag="status/noted", reveals=Reveals.NOTHING):
    """The answer to NoteDisk."""


class NoteDisk(Request[DiskNoted], tag="status/disk", reveals=Reveals.NODE):
    """The sender could not save a round. It is a request, because the first release bans for unknown statements."""

    full: bool


class DiskFailure(NamedTuple):
    """A node cannot save."""

    since: float
    round: int  # of this node, at the latest failure
    full: bool


class DiskReports:
    """A role that knows which disks fail."""

    def __init__(self, tracker: RoundTracker) -> None:
        self._tracker = tracker
        self._failures: dict[int, DiskFailure] = {}

    def failing(self) -> dict[int, DiskFailure]:
        """The failures by seat. One is over when its node has run a whole round without another."""
        self._failures = {
            seat: each for seat, each in self._failures.items() if self._rounds_done(seat) <= each.round + 1
        }
        return self._failures

    def failed_here(self, *, full: bool) -> None:
        """Note a failure of this node's disk, and tell the others once in a round."""
        node, facts = self._tracker.node, self._tracker.facts
        if self._note(facts.seat, full=full):
            for seat in facts.below if facts.view == "gossip" else (facts.above,):
                if seat is not None and (peer := node.at(seat)) is not None:
                    node.spawn(_tell(peer, NoteDisk(full)))

    @NoteDisk.handler
    async def note(self, request: NoteDisk, peer: Peer) -> DiskNoted:
        if peer.seat is not None and peer.seat in self._tracker.facts.below:
            self._note(peer.seat, full=request.full)
        return DiskNoted()

    def _note(self, seat: int, *, full: bool) -> bool:
        """Returns whether it is the first failure of that seat in this round."""
        before, round = self._failures.get(seat), self._tracker.round
        self._failures[seat] = DiskFailure(time.time() if before is None else before.since, round, full)
        return before is None or before.round != round

    def _rounds_done(self, seat: int) -> int:
        past = self._tracker.histories.get(seat)
        return past.took_part[-1][1] if past is not None and past.took_part else self._tracker.round - 1


async def _tell(peer: Peer, request: NoteDisk) -> None:
    with suppress(P2pflError, TimeoutError):  # it may be gone; this node has warned already
        async with asyncio.timeout(_ANSWER_SECONDS):
            await peer.ask(request)
