"""Tracks a node's current round and its metrics from its events, for logs, /metrics and /healthz."""

import asyncio

from p2pfl.node.events import Event, RoundAnswered, RoundAsked, RoundEnded, RoundStarted

__all__ = ["CourseProgress"]


class CourseProgress:
    """An observer of a node: `node.observe(progress)`."""

    def __init__(self) -> None:
        self.round = 0  # the last round that began, counted from 1
        self.participants = 0  # clients asked in this round or, after its end, clients that answered
        self.rounds_ended = 0
        self.seconds = 0.0  # total duration of the rounds whose start was reported
        self.metrics: dict[str, float] = {}  # the last metrics of any round, such as accuracy and loss
        self._began: float | None = None

    def push(self, event: Event) -> None:
        """Called by the node."""
        match event:
            case RoundStarted(round, participants):
                self.round, self.participants = round, participants
                self._began = asyncio.get_running_loop().time()
            case RoundAsked(round):
                self.push(RoundStarted(round, 1))
            case RoundAnswered(round) if self._began is not None:  # a user's training loop has reported the end itself
                self.push(RoundEnded(round, 1))
            case RoundEnded(round, participants, metrics):
                self.round, self.participants = round, participants
                self.rounds_ended += 1
                self.metrics = metrics or self.metrics
                if self._began is not None:
                    self.seconds += asyncio.get_running_loop().time() - self._began
                    self._began = None

    def finish(self) -> None:
        """Called by the node after its last event."""
