"""Measures whether the leader makes progress. A link that answers pings does not show that.

A leader whose event loop still runs watches its own work, since only it knows whether it waits for others. A leader
whose loop is frozen is silent, and each follower ends its link. Either way, consensus.py elects another.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.pace import LOOK_SECONDS, Pace
from p2pfl.node.waits.polling import PollTimer
from p2pfl.sums.sliced.slicer import Slicer

__all__ = ["ProgressWatch"]

_SIMULATED_LOOK_SECONDS = 5.0  # without pings, no peer is frozen
_RECENT = 5  # rounds
_OWN_MARGIN = 4  # over the longest work that this node has finished as a leader


class ProgressWatch:
    """Runs at every member, for as long as there are rounds to make."""

    def __init__(self, node: Node, consensus: ConsensusDriver, pace: Pace, rounds: Callable[[], int]) -> None:
        """`rounds`: gives the number of rounds that are done."""
        self._node = node
        self._consensus = consensus
        self._pace = pace
        self._rounds = rounds
        self._seen = rounds()
        self._seen_at: float | None = None  # the end of the last round, if the present leader has made it
        self._lengths: deque[float] = deque(maxlen=_RECENT)  # of whole rounds, with their slices
        self._leadership = consensus.leadership
        self._ended_waits = 0
        self._own_seconds = 0.0  # for which this leader has not waited for others
        self._longest_own_seconds = 0.0

    @contextmanager
    def running(self, fewest: int, slicer: Slicer | None) -> Iterator[None]:
        """Watch while the block lasts. `fewest`: the members that a round needs. `slicer` gets its deadlines."""
        has_pings = math.isfinite(self._node.settings.session.silence_seconds)
        seconds = LOOK_SECONDS if has_pings else _SIMULATED_LOOK_SECONDS
        loop = asyncio.get_running_loop()

        def look() -> None:
            if self._own_seconds:  # the work has gone on, since a wait would have woken the timer
                self._own_seconds += timer.skipped_seconds
            try:
                self._time_rounds()
                self._watch_own_work(seconds)
                self._watch_others(fewest)
            finally:  # an error in one look must not end the watch
                timer.set(seconds, loop.time() + self._seconds_until_stall())
            if slicer is not None:
                slicer.deadline_seconds = self._pace.limit_within(self._lengths)

        timer = PollTimer(self._node, look)
        self._consensus.own_work.on_change = timer.wake
        first_look = loop.call_soon(look)
        try:
            yield
        finally:
            first_look.cancel()
            timer.cancel()

    def note_given_up(self, peers: Iterable[Peer]) -> None:
        """The leader has waited for these peers in vain, so the length of this round says nothing about the pace."""
        self._seen_at = None
        for peer in peers:
            self._pace.missed_elsewhere(peer, self._rounds())

    def _time_rounds(self) -> None:
        """A follower learns the pace from the rounds that it sees. The leader times the answers themselves."""
        now = asyncio.get_running_loop().time()
        rounds = self._rounds()
        if self._leadership != self._consensus.leadership:
            self._leadership = self._consensus.leadership
            self._seen_at = None
            self._own_seconds = 0.0
        if rounds == self._seen:
            return
        if self._seen_at is not None:
            self._lengths.append((now - self._seen_at) / (rounds - self._seen))
            for member in () if self._consensus.leads else self._consensus.members():
                self._pace.answered(member, rounds - 1, self._lengths[-1])
        self._seen = rounds
        self._seen_at = now

    def _watch_own_work(self, seconds: float) -> None:
        if not self._consensus.leads:
            return
        work = self._consensus.own_work
        if work.open_waits or work.ended_waits != self._ended_waits:
            self._ended_waits = work.ended_waits
            self._longest_own_seconds = max(self._longest_own_seconds, self._own_seconds)
            self._own_seconds = 0.0
            return
        self._own_seconds += seconds
        limit = self._own_limit()
        if self._own_seconds >= limit:
            self._consensus.note_stall(self._own_seconds, limit)

    def _own_limit(self) -> float:
        return max(self._pace.limit(is_known=self._seen_at is not None), _OWN_MARGIN * self._longest_own_seconds)

    def _seconds_until_stall(self) -> float:
        if not self._consensus.leads or self._consensus.own_work.open_waits:
            return math.inf
        if not self._own_seconds:  # the next look begins to count
            return 0.0
        return self._own_limit() - self._own_seconds

    def _watch_others(self, fewest: int) -> None:
        """Give up a frozen leader, and a frozen member that was asked something, if the others can go on alone."""
        members = self._consensus.members()
        for member in members if len(members) >= max(fewest, len(self._consensus.voters) // 2 + 1) else ():
            if self._consensus.is_leader(member) or any(each.open_asks() for each in member.connections):
                self._pace.hang_up_if_frozen(member)
