"""Keeps a node in step with its neighbours in the course of a script.

In other courses, a node that has missed a message goes on when its neighbour's next model arrives. A script may not
train that model before a pooled call has returned, and that call waits for the first node. So here each node repeats
the messages of its last round over every new link, and says which rounds it has ended.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable

from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import change_by
from p2pfl.node.waits.pace import hang_up
from p2pfl.rounds.clock import RoundClock
from p2pfl.rounds.gossip.catch_up import NeighbourRounds
from p2pfl.rounds.gossip.node import RoundsDone
from p2pfl.rounds.gossip.outbox import RoundOutbox
from p2pfl.rounds.gossip.settings import GossipSettings, MixingSettings
from p2pfl.rounds.steering import Steering

__all__ = ["ScriptNeighbours"]

_RELINK_SECONDS = 3.0  # enough to replace a broken link; if only one end mixed, the mean of all models would shift


class ScriptNeighbours:
    """Tells the neighbours where this node is, and decides how long it waits for each. Rounds count from 0."""

    def __init__(
        self,
        node: Node,
        steering: Steering,
        seats: Collection[int],
        settings: GossipSettings,
        clock: RoundClock,
        pace: NeighbourRounds,
    ) -> None:
        self.outbox = RoundOutbox(node, seats)
        self.steering = steering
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
        self._has_trained = False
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
        return (self._deadline_seconds or self._clock.deadline or math.inf) + self._settings.round_seconds

    def begin_waiting(self) -> None:
        """Call it after the training. All waits of a round count from then, so a neighbour is waited for only once."""
        self._began = self._now()
        self._has_trained = True

    def expected(self, seats: Iterable[int]) -> set[int]:
        """Those of these neighbours that are linked, or still have time to return within a round."""
        away_seconds = max(_RELINK_SECONDS, self.steering.patience)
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
            self._given_up |= {seat: self._pace.round_of(seat) for seat in self.awaited}
            hang_up(map(self._node.at, sorted(self.awaited)))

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
            patience = self.steering.patience if self._has_trained else 0.0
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
        if self._given_up.get(seat) == self._pace.round_of(seat):
            return -math.inf
        return self._missed_since.get(seat, math.inf) + away_seconds
