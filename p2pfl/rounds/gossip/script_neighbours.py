"""Keeps a node in step with its neighbours in the course of a script.

In other courses, a node that has missed a message goes on when its neighbour's next model arrives. A script may not
train that model before a pooled call has returned, and that call waits for the first node. So here each node repeats
the messages of its last round over every new link, and says which rounds it has ended.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import change_by
from p2pfl.node.waits.lateness import FIRST_SECONDS
from p2pfl.node.waits.pace import hang_up
from p2pfl.node.waits.polling import next_poll
from p2pfl.rounds.clock import RoundClock
from p2pfl.rounds.gossip.catch_up import NeighbourRounds, links
from p2pfl.rounds.gossip.node import RoundsDone
from p2pfl.rounds.gossip.outbox import RoundOutbox
from p2pfl.rounds.gossip.settings import GossipSettings, MixingSettings
from p2pfl.rounds.script_hooks import ScriptHooks

__all__ = ["ScriptNeighbours"]

_RELINK_SECONDS = 3.0  # enough to replace a broken link; if only one end mixed, the mean of all models would shift
_LOOK_SECONDS = 3.0  # between two pings of a neighbour; longer than a round trip
_PAUSE_MARGIN = 1.5  # over a usual round, since a script may train on its event loop
_FIRST_MARGIN = 10  # over this node's own training, until a round is timed; RoundClock has the same over rounds
_FIRST_PAUSE_SECONDS = 300.0  # in the first round, a script may also download and compile there


class ScriptNeighbours:
    """Tells the neighbours where this node is, and decides how long it waits for each. Rounds count from 0."""

    def __init__(
        self,
        node: Node,
        hooks: ScriptHooks,
        seats: Collection[int],
        settings: GossipSettings,
        clock: RoundClock,
        pace: NeighbourRounds,
    ) -> None:
        self.outbox = RoundOutbox(node, seats)
        self.hooks = hooks
        self.awaited: set[int] = set()
        """The seats that the present wait is for."""
        self._node = node
        self._seats = seats
        self._settings = settings
        self._clock = clock
        self._pace = pace
        self._deadline_seconds = settings.deadline_seconds if isinstance(settings, MixingSettings) else 0.0
        self._now = asyncio.get_running_loop().time
        self._began = self._now()  # the waits of the present round
        self._training_seconds: float | None = None  # of the last training since this node has started
        self._freezes: Counter[int] = Counter()  # by seat
        self._missed_since: dict[int, float] = {}  # by seat
        self._given_up: dict[int, int] = {}  # by seat: the round in which that neighbour hangs

    def tell_done(self, round: int) -> None:
        """Tell all neighbours not to wait for this node in this round, or in an earlier one."""
        self.outbox.post(round, self._seats, RoundsDone(round))

    def move_to(self, round: int) -> None:
        """Leave all earlier rounds. A neighbour that was waited for is at most one round behind."""
        if round > 0:
            self.outbox.forget_before(round - 1)
            self.tell_done(round - 1)

    @property
    def limit_seconds(self) -> float:
        """The time that a linked neighbour gets in a round, beyond the patience."""
        first = max(FIRST_SECONDS, _FIRST_MARGIN * (self._training_seconds or 0.0))
        return (self._deadline_seconds or self._clock.deadline or first) + self._settings.round_seconds

    def mixing(self, round: int) -> AbstractContextManager[None]:
        """The part of a round after its training. All its waits count from now, so nobody is waited for twice."""
        self._began = self._now()
        self._training_seconds = self._began - self._clock.began
        return self.watching(self._settings.rejoin_seconds if round else _FIRST_PAUSE_SECONDS)

    @contextmanager
    def watching(self, least_seconds: float) -> Iterator[None]:
        """Give up frozen neighbours during the block. Their links would last an hour, as a script may hold the GIL."""
        usual = max(self._clock.usual, self._training_seconds or 0.0)
        seconds = max(least_seconds, _PAUSE_MARGIN * usual, _LOOK_SECONDS)
        watches = [self._node.spawn(self._watch(seat, seconds)) for seat in self._seats]
        try:
            yield
        finally:
            for watch in watches:
                watch.cancel()

    async def _watch(self, seat: int, seconds: float) -> None:
        silent_seconds = 0.0  # counted in looks, since this node hears nobody while its own loop is blocked
        heard = None
        while True:
            await next_poll(self._node, _LOOK_SECONDS)
            link = links(self._node, [seat]).get(seat)
            if link is None:
                continue
            silent_seconds = silent_seconds + _LOOK_SECONDS if heard == (link, link.bytes_heard) else 0.0
            heard = link, link.bytes_heard
            # Each time doubles the limit, for a slow script that blocks its loop in every training.
            if silent_seconds > max(seconds * 2 ** self._freezes[seat], self.hooks.patience):
                self._freezes[seat] += 1
                self._give_up(seat, f"nothing was heard for {silent_seconds:.0f} s")
            else:
                link.probe()

    def _give_up(self, seat: int, reason: str) -> None:
        """Wait for a neighbour no more until it moves to another round."""
        self._given_up[seat] = self._pace.round_of(seat)
        hang_up([self._node.at(seat)], reason)

    def expected(self, seats: Iterable[int]) -> set[int]:
        """Those of these neighbours that are linked, or still have time to return within a round."""
        away_seconds = max(_RELINK_SECONDS, self.hooks.patience)
        return {seat for seat in seats if self._expected_until(seat, away_seconds) > self._now()}

    async def wait_for(self, missing: Callable[[], Iterable[int]], share: float) -> None:
        """Wait for the missing seats, for the patience and this share of the time limit.

        Whatever takes a seat out of `missing` must call `notify_change`.
        """
        await self._wait(missing, share * self.limit_seconds, _RELINK_SECONDS)

    async def wait_to_mix(self, missing: Callable[[], Iterable[int]]) -> None:
        """The last wait of a round. Without a deadline of the user's, whoever misses it is given up until it moves."""
        await self.wait_for(missing, 1.0)
        if not self.awaited:
            self._clock.note(self._now() - self._clock.began)
        elif not self._deadline_seconds:
            for seat in sorted(self.awaited):
                self._give_up(seat, "it took far longer than recent rounds; to wait longer, pass patience=")

    async def outlast(self, ended: Collection[int]) -> None:
        """Wait until all neighbours are among the `ended` ones, since they may still need this node's last model."""
        self._began = self._now()
        seconds = max(self._settings.finish_seconds, self._clock.deadline or 0.0)

        def missing() -> list[int]:
            return [seat for seat in self._seats if seat not in ended or self.outbox.is_sending(seat)]

        await self._wait(missing, seconds, self._settings.rejoin_seconds)

    async def _wait(self, missing: Callable[[], Iterable[int]], seconds: float, away_seconds: float) -> None:
        while True:
            looked = self._node.changes
            now = self._now()
            # A node that restarts after its last round cannot tell a dead neighbour from one that has finished.
            patience = 0.0 if self._training_seconds is None else self.hooks.patience
            self._note_absences()
            ends = {seat: self._expected_until(seat, max(away_seconds, patience)) for seat in missing()}
            self.awaited = {seat for seat, end in ends.items() if end > now}
            limit = self._began + patience + seconds
            if not self.awaited or limit <= now:
                return
            await change_by(self._node, looked, min(limit, *(ends[seat] for seat in self.awaited)))

    def _note_absences(self) -> None:
        """A neighbour that has said goodbye, or was never linked, is away from the time that this node notices it."""
        node = self._node
        for seat in self._seats:
            member = node.members.last_at(seat)
            lost_at = None if member is None else node.peer(member.id).lost_at
            if node.hears(seat):
                self._missed_since.pop(seat, None)
            elif lost_at is None:
                self._missed_since.setdefault(seat, self._now())
            else:
                self._missed_since[seat] = lost_at

    def _expected_until(self, seat: int, away_seconds: float) -> float:
        if seat in self._node.dismissed.values() or self._given_up.get(seat) == self._pace.round_of(seat):
            return -math.inf
        return self._missed_since.get(seat, math.inf) + away_seconds
