"""One node's part of the changing graph of an open course, in the form that gossip roles expect of a topology."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

from p2pfl.topology.graph import Topology

if TYPE_CHECKING:
    from p2pfl.node.overlay.overlay import Overlay

__all__ = ["GapProbe", "LiveGraph", "RoundGraph"]

_NUMBERS = 8  # of a probe
_ROUNDS = 16  # after which a probe is drawn anew
_AGREED = 1e-20  # a smaller disagreement is rounding


@dataclass(frozen=True, repr=False, eq=False)
class LiveGraph(Topology):
    """The present neighbours of the node that has this overlay. It knows nothing of other seats."""

    overlay: Overlay = field(kw_only=True)

    def neighbors(self, seat: int) -> tuple[int, ...]:
        return self.overlay.seats

    def senders(self, seat: int) -> tuple[int, ...]:
        return self.overlay.seats


@dataclass(frozen=True, repr=False, eq=False)
class RoundGraph(Topology):
    """The neighbours of one node in one round. `degrees` has its own, and gains theirs when their models arrive."""

    seats: tuple[int, ...] = field(kw_only=True)
    degrees: dict[int, int] = field(kw_only=True)

    def neighbors(self, seat: int) -> tuple[int, ...]:
        return self.seats

    def senders(self, seat: int) -> tuple[int, ...]:
        return self.seats

    def degree(self, seat: int) -> int:
        return self.degrees.get(seat, len(self.seats))


class GapProbe:
    """Estimates the spectral gap of the weights that nodes really use, by a power iteration among them.

    Every node draws a few random numbers in the same round, and mixes them with its model's weights. Its disagreement
    with the neighbours then shrinks by the second singular value in each round. The estimate is too high for a graph
    that mixes slowly, because fast directions have not died out within so few rounds.
    """

    def __init__(self, seed: int) -> None:
        self.gap: float | None = None
        """The latest estimate."""
        self._seed = seed
        self._round = -1  # in which `_numbers` are to be sent
        self._numbers: tuple[float, ...] = ()
        self._disagreements: list[float] = []  # of each round since the draw

    def numbers(self, round: int) -> tuple[float, ...]:
        """The numbers to send in a round (from 0). Empty until the next draw if this node has missed a round."""
        if round % _ROUNDS == 0:
            draw = Random(f"{self._seed}/{round}")
            self._numbers, self._disagreements = tuple(draw.gauss() for _ in range(_NUMBERS)), []
        elif round != self._round:
            self._numbers = ()
        self._round = round + 1
        return self._numbers

    def mix(self, row: Mapping[int, float], heard: Mapping[int, Sequence[float]]) -> None:
        """Mix our numbers with those that neighbours have sent. `row`: the weights of their models."""
        ours = self._numbers
        theirs = [(row[seat], each) for seat, each in heard.items() if seat in row and len(each) == len(ours)]
        if not ours or not theirs:
            return
        self._numbers = tuple(
            own + sum(weight * (each[at] - own) for weight, each in theirs) for at, own in enumerate(ours)
        )
        found = self._disagreements
        if found and found[-1] < _AGREED:
            return
        found.append(math.fsum(math.dist(ours, each) ** 2 for _, each in theirs) / len(theirs))
        if len(found) > 1 and (self._round % _ROUNDS == 0 or found[-1] < _AGREED):
            half = (len(found) - 1) // 2
            self.gap = max(0.0, 1 - (found[-1] / found[half]) ** (0.5 / (len(found) - 1 - half)))
