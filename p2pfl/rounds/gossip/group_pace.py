"""Keeps a node at the pace of its group while neighbours are cut off.

Rounds that wait for fewer neighbours take less time. So a small site without links, or a few of them, would run through
the course in moments, and never mix with the others again. Instead, their rounds take as long as they did before the
loss. Both sides of a split then go on, and are in about the same round when it heals.

A node cannot know whether a lost neighbour will return. If it does not, the run takes as long as it would have taken
with it. A node that still hears most of its neighbours gives up the pace sooner, and a goodbye is no loss.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection
from statistics import median_low

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by

__all__ = ["SURE_ROUNDS", "GroupPace", "brief_outage"]

SURE_ROUNDS = 5
"""The number of rounds from which their pace is trusted. The first ones also wait for nodes to start and to warm up."""
_RECENT = 20  # durations that are remembered
_BRIEF_ROUNDS = 10  # of an outage that every node sits out, however long its rounds are


def brief_outage(rejoin_seconds: float, round_seconds: float = 0.0) -> float:
    """The seconds of an outage that every node allows for. Noticing it and dialling again add to `rejoin_seconds`."""
    return max(2 * rejoin_seconds, _BRIEF_ROUNDS * round_seconds)


class GroupPace:
    """Measures rounds while all neighbours are there, and stretches those in which some are lost."""

    def __init__(self, rejoin_seconds: float, *, endless: bool) -> None:
        self.average: Callable[[Collection[float]], float] = median_low
        """Makes one duration of the recent ones. A median ignores stalls; rounds that come in bursts need a mean."""
        self.is_open = False
        """Whether new neighbours replace lost ones."""
        self.lost: dict[int, float] = {}
        """By seat: the time at which a neighbour was lost that is not back, as of the last `look`."""
        self._rejoin_seconds = rejoin_seconds
        self._endless = endless
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self._guess = 0.0  # the duration of the round that lost a neighbour, if no round was complete before it
        self._last: tuple[int, float] | None = None  # the last round that began here, and its time
        self._was_complete = True  # no neighbour was missed when it began
        self._looked: tuple[int, Collection[int]] = (-1, ())  # the node's relations and neighbours at the last look
        self._peers: dict[int, Peer] = {}  # by seat: the neighbours that are linked or lost
        self._heard = 0  # neighbours that are not lost
        self._most = 0  # the largest number of these since none was lost

    @property
    def seconds(self) -> float:
        """The time from one round to the next in the whole group; 0 if it is unknown."""
        if len(self._recent) >= SURE_ROUNDS:
            return self.average(self._recent)
        return self._recent[-1] if self._recent else self._guess

    @property
    def seats(self) -> Collection[int]:
        """The neighbours that were linked or lost at the last `look`."""
        return self._peers.keys()

    @property
    def margin(self) -> int:
        """The number of neighbours that are heard, less the number of those that are lost."""
        return self._heard - len(self.lost)

    def restart(self) -> None:
        """Neither measure nor stretch the time since the last round began, because the node has waited or leapt."""
        self._last = None

    async def keep(self, node: Node, round: int, neighbors: Collection[int], stretch: Callable[[], float]) -> None:
        """Wait until this round (from 0) may begin: at once, unless neighbours are lost and the node is too early.

        `stretch` gives the multiple of the group's pace that the node has to keep; 0: none.
        """
        loop = asyncio.get_running_loop()
        self.look(node, neighbors)
        if self._last is not None:
            before, began = self._last
            rounds = max(1, round - before)
            self._measure((loop.time() - began) / rounds, began)
            if self.lost:
                await self._pause(node, neighbors, began, rounds, stretch)
        self._last = round, loop.time()
        self._was_complete = self._missed_until() <= loop.time()

    def look(self, node: Node, neighbors: Collection[int]) -> None:
        """Find out which neighbours are lost."""
        if not self.lost and self._looked == (node.relations, neighbors):
            return  # the usual case, which avoids looking at every link
        self._looked = node.relations, neighbors
        self._peers |= {seat: peer for seat in neighbors if (peer := node.at(seat)) is not None}
        heard = {seat for seat in neighbors if node.at(seat) is not None}
        lost = {seat: peer.lost_at for seat, peer in self._peers.items() if peer.lost_at is not None}
        lost = {seat: at for seat, at in lost.items() if seat not in heard}
        if self.is_open and len(heard) >= self._most:
            lost = {}
        if not lost:
            self._most = len(heard)
        self._peers = {seat: peer for seat, peer in self._peers.items() if seat in heard or seat in lost}
        self._heard, self.lost = len(heard), lost

    def _measure(self, seconds: float, began: float) -> None:
        """Record the duration of the last round, unless it went without a neighbour."""
        if not self._was_complete:
            return
        if max(self.lost.values(), default=-math.inf) >= began:
            self._guess = seconds
        else:
            self._recent.append(seconds)

    def _missed_until(self) -> float:
        """The time until which the lost neighbours set the pace."""
        if not self.lost:
            return -math.inf
        is_sure = len(self._recent) >= SURE_ROUNDS and not self._endless
        if not self._heard or (is_sure and len(self.lost) >= self._heard):
            return math.inf
        return max(self.lost.values()) + brief_outage(self._rejoin_seconds, self.seconds)

    async def _pause(
        self, node: Node, neighbors: Collection[int], began: float, rounds: int, stretch: Callable[[], float]
    ) -> None:
        """Wait until the group would have run so many rounds since `began`, or the lost neighbours are back."""
        loop = asyncio.get_running_loop()
        since = loop.time()

        def due() -> float:
            if not self.lost or not stretch():
                return -math.inf
            if not self._recent and self._heard > len(self.lost):  # a guess does not hold back a majority
                return -math.inf
            if not self._recent and not self._heard:  # the others may be far slower than the guess
                first_round_over = max(self.lost.values()) + brief_outage(self._rejoin_seconds)
                return max(first_round_over, began + self._guess)
            seconds = stretch() * self.seconds
            return min(began + rounds * seconds, since + seconds, self._missed_until())

        if due() <= since:
            return
        with node.waiting("neighbours that are cut off; this node keeps their pace"):
            while (until := due()) > loop.time():
                await change_by(node, node.changes, until)
                self.look(node, neighbors)
