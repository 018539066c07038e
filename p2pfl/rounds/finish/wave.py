"""Builds a spanning tree of all connected nodes, without knowing their number. No clock, no I/O.

This is an echo wave with extinction. Each node tells its neighbours its `Stance`. It starts a wave of its own, or joins
a stronger one and takes the neighbour that has it as its parent. A node is complete when all its neighbours are in its
wave and all its children are complete. So only the strongest wave becomes complete at its root, and only when it covers
all nodes. A node that loses its parent starts a wave of the next epoch, which is stronger than all before.
"""

import hashlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from p2pfl.errors import ImpossibleValue

__all__ = ["MAX_COUNT", "Rank", "Stance", "Wave", "WaveTree"]

MAX_COUNT = 1 << 52
"""The most epochs, tickets and models of a mean."""
_TICKET_BYTES = 6
_MAX_CHARACTERS = 200


@dataclass(frozen=True, slots=True, order=True)
class Wave:
    """The name of a wave. The greater one is stronger."""

    epoch: int
    ticket: int
    """Drawn from the id of the root, so that a node changes its wave only a few times on any graph."""

    def __post_init__(self) -> None:
        if not (0 <= self.epoch <= MAX_COUNT and 0 <= self.ticket <= MAX_COUNT):
            raise ImpossibleValue(f"the epoch and the ticket of a wave must lie in 0 to {MAX_COUNT}")


@dataclass(frozen=True, slots=True, order=True)
class Rank:
    """The name of a mean of models. Where two meet, nodes take the greater one."""

    members: int
    digest: str

    def __post_init__(self) -> None:
        if not 0 < self.members <= MAX_COUNT or len(self.digest) > _MAX_CHARACTERS:
            raise ImpossibleValue(f"a mean has 1 to {MAX_COUNT} models, and a short hash")


@dataclass(frozen=True, slots=True)
class Stance:
    """The state of a node that has run its rounds, as its neighbours know it."""

    wave: Wave
    parent: str = ""
    """The id of its parent; empty at the root."""
    complete: bool = False
    result: Rank | None = None
    """The mean that it has taken."""
    ended: bool = False
    """Whether it takes no other mean any more."""


class WaveTree:
    """One node's place in the strongest wave that it knows. Neighbours are named by their ids.

    >>> tree = WaveTree("a")
    >>> tree.follow({"b": Stance(Wave(1, 0))})
    >>> tree.parent, tree.is_complete({"b": Stance(Wave(1, 0))}, awaited={"b", "c"})
    ('b', False)
    >>> tree.follow({})
    >>> tree.parent, tree.wave.epoch
    ('', 2)
    """

    def __init__(self, own: str) -> None:
        self._own = own
        self._ticket = int.from_bytes(hashlib.blake2b(own.encode(), digest_size=_TICKET_BYTES).digest())
        self.wave = Wave(0, self._ticket)
        self.parent = ""

    def follow(self, stances: Mapping[str, Stance]) -> None:
        """Join the strongest wave of these neighbours. If the parent is not among them, start a new one first."""
        if self.parent and self.parent not in stances:
            self.restart()
        for peer, stance in stances.items():
            if stance.wave > self.wave:
                self.wave, self.parent = stance.wave, peer

    def restart(self) -> None:
        """Start a wave that is stronger than the present one."""
        self.wave, self.parent = Wave(min(self.wave.epoch + 1, MAX_COUNT), self._ticket), ""

    def children(self, stances: Mapping[str, Stance]) -> list[str]:
        """The neighbours whose parent this node is."""
        return sorted(peer for peer, each in stances.items() if each.wave == self.wave and each.parent == self._own)

    def is_complete(self, stances: Mapping[str, Stance], awaited: Collection[str]) -> bool:
        """Whether all `awaited` neighbours are in this wave, and those that are children are complete."""
        return all(
            (stance := stances.get(peer)) is not None
            and stance.wave == self.wave
            and (stance.complete or stance.parent != self._own)
            for peer in awaited
        )
