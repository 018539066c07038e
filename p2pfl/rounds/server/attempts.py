"""Tries a round again until it has updates. An attempt without any uses up no round.

On hosts the leader waits as long as it takes, because somebody can mend a sick client. It gives a round up only if the
course itself is at fault: the model has diverged, or no client has ever been able to train. A simulation gives up any
round after a while, since nobody mends anything there.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Set
from dataclasses import dataclass

from p2pfl.node.events import AggregationFailed, Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.server.clients import Clients, Cohort
from p2pfl.rounds.server.collector import Collected
from p2pfl.sums.retries import Retries
from p2pfl.text import some

__all__ = ["RoundAttempts", "RoundHeldUp", "RoundRetried"]

_MAX_PAUSE_SECONDS = 30.0
_HOPELESS_RETRIES = 2
_SIMULATED_RETRIES = 26  # their pauses take ten minutes


@dataclass(frozen=True, slots=True)
class RoundRetried(Event):
    """An attempt at a round has brought no sum, so the round is tried again. Rounds count from 1."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"round {self.round} is tried again: {self.reason}"


@dataclass(frozen=True, slots=True)
class RoundHeldUp(Trouble):
    """The attempts at a round keep failing. They go on until enough nodes are healthy. Rounds count from 1."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"WARNING: round {self.round} keeps failing, and is tried until it succeeds: {self.reason}"


Announce = Callable[[Node, RoundRetried | RoundHeldUp], Awaitable[None]]


class RoundAttempts:
    """The attempts of one leader."""

    def __init__(self, clients: Clients, fewest: int) -> None:
        """`fewest`: the updates that a sum needs."""
        self._clients = clients
        self._fewest = max(fewest, clients.rules.min_clients)
        self._retries: Retries[int] = Retries(_MAX_PAUSE_SECONDS)
        self._announced: set[Event] = set()
        self._spent: dict[int, str] = {}  # the names of clients without a privacy budget, by seat

    async def cohort(self, node: Node, round: int) -> Cohort:
        """The clients of a further attempt."""
        if not self._retries.count:
            return await self._clients.cohort(node, round)
        return await self._clients.redraw(node, round, self._retries.count, but=self._retries.left_out)

    def note_spent(self, collected: Collected) -> None:
        """Remember the clients that have refused an attempt for their privacy budget."""
        self._spent |= {seat: each.peer for seat, each in self._clients.missing.items() if each.is_spent}
        for seat in self._spent.keys() & collected.senders:  # its host has raised the limit
            del self._spent[seat]

    def too_many_spent(self, needed: int) -> str:
        """The clients without a privacy budget, if the others are fewer than a sum needs; otherwise empty."""
        spent = [self._spent[seat] for seat in self._clients.trainers if seat in self._spent] if self._spent else []
        return some(spent) if self._clients.total - len(spent) < needed else ""

    async def go_on(
        self, node: Node, round: int, asked: Set[int], collected: Collected, announce: Announce, *, is_first: bool
    ) -> bool:
        """Whether to try a round again, after an attempt with these seats. If so, this returns after a pause.

        `is_first`: whether the course has had no update so far. `announce` gets each new reason for a retry. It is not
        kept, since a leader in a reference cycle would hold its models until a garbage collection.
        """
        if collected.must_repeat:
            return True
        if collected.count:
            self._retries.reset()
            self._announced.clear()
            return False
        missing = self._clients.missing
        self._retries.note(missing.keys(), set(self._clients.present(node)), self._fewest)
        if self._retries.count > self._patience(asked, is_first=is_first):
            if collected.failure:
                node.emit(AggregationFailed(round + 1, collected.failure))
            return False
        names = some([missing[seat].peer for seat in sorted(missing)])
        reason = (collected.failure or "it has no update") + (f"; missing: {names}" if names else "")
        event = (RoundHeldUp if self._retries.is_lasting else RoundRetried)(round + 1, reason)
        if event not in self._announced:
            self._announced.add(event)
            await announce(node, event)
        await self._pause(node, f"{names or 'the cause'} to recover, to try round {round + 1} again")
        return True

    def _patience(self, asked: Set[int], *, is_first: bool) -> float:
        """The number of retries after which a round is given up."""
        causes = [each.cause for each in self._clients.missing.values() if each.cause != "lost"]
        has_diverged = 2 * causes.count("unusable") > len(asked)
        has_never_worked = is_first and len(causes) >= len(asked)
        if has_diverged or has_never_worked:
            return _HOPELESS_RETRIES
        return _SIMULATED_RETRIES if getattr(asyncio.get_running_loop(), "is_virtual", False) else math.inf

    async def _pause(self, node: Node, awaited: str) -> None:
        """End a long pause early if a client comes or goes, as one does that is mended by a restart."""
        if not self._retries.is_lasting:
            await asyncio.sleep(self._retries.pause)
            return
        before = self._clients.available(node)
        with node.waiting(awaited):
            await wait_while(node, lambda: self._clients.available(node) == before, self._retries.pause)
