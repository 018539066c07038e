"""The event of elections. Observers import it without the messages of voters."""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.node.events import Event

__all__ = ["LeaderElected"]


@dataclass(frozen=True, slots=True)
class LeaderElected(Event):
    """A node coordinates from now on, as far as this node knows."""

    term: int
    seat: int

    def __str__(self) -> str:
        return f"seat {self.seat} coordinates in term {self.term}"
