"""Topologies that change every round. Every node computes the graph of a round by itself, without any messages.

A `Topology` is also a schedule, so every function that accepts a `Schedule` accepts a fixed graph.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from random import Random
from typing import ClassVar, Protocol

from p2pfl.topology.graph import Edge, Topology

__all__ = ["Cycle", "Drawn", "Schedule"]


class Schedule(Protocol):
    """The graph of each round: `schedule.at(round).neighbors(seat)`."""

    @property
    def n(self) -> int:
        """The number of seats, the same in all rounds."""

    @property
    def family(self) -> str:
        """The name of the schedule."""

    @property
    def period(self) -> int | None:
        """The number of rounds after which the graphs repeat; None if they never do."""

    @property
    def union(self) -> Topology:
        """All links of all rounds. A node must be able to reach all its neighbors in it."""

    def at(self, round: int) -> Topology:
        """The graph of a round, counted from 0."""


@dataclass(frozen=True, repr=False)
class Cycle:
    """A fixed sequence of graphs that repeats.

    >>> chain = [Topology.from_edges(3, [(0, 1)]), Topology.from_edges(3, [(1, 2)])]
    >>> Cycle(tuple(chain), "zigzag")
    <Cycle zigzag: 3 seats, period 2>
    """

    rounds: tuple[Topology, ...]
    family: str

    @property
    def n(self) -> int:
        """The number of seats."""
        return self.rounds[0].n

    @property
    def period(self) -> int:
        """The number of graphs."""
        return len(self.rounds)

    @property
    def union(self) -> Topology:
        """The edges of all rounds together, with the names and roles of the first round."""
        first = self.rounds[0]
        edges = (edge for topology in self.rounds for edge in topology.edges)
        merged = Topology.from_edges(self.n, edges, directed=first.directed, family=self.family)
        return replace(merged, names=first.names, roles=first.roles)

    def at(self, round: int) -> Topology:
        """The graph of a round, counted from 0."""
        return self.rounds[round % self.period]

    def with_members(self, names: Iterable[str], roles: Iterable[str] | None = None) -> Cycle:
        """The same schedule with a name for every seat, and with roles if they are given."""
        names, roles = tuple(names), None if roles is None else tuple(roles)
        return replace(self, rounds=tuple(topology.with_members(names, roles) for topology in self.rounds))

    def __repr__(self) -> str:
        return f"<Cycle {self.family}: {self.n} seats, period {self.period}>"


@dataclass(frozen=True, repr=False, eq=False)
class Drawn:
    """A new random graph for every round, which depends only on the seed and the round number.

    `union` has all links that may be drawn, and the names and roles. `draw` gives the edges of one round. `weight` is
    the mixing weight of every link; 0: use `topology_weights`.
    """

    union: Topology
    draw: Callable[[Random], Iterable[Edge]]
    seed: int = 0
    weight: float = 0.0
    _recent: dict[int, Topology] = field(default_factory=dict, init=False)
    period: ClassVar[None] = None  # the rounds never repeat

    @property
    def n(self) -> int:
        """The number of seats."""
        return self.union.n

    @property
    def family(self) -> str:
        """The name of the schedule."""
        return self.union.family

    def at(self, round: int) -> Topology:
        """The graph of a round, counted from 0."""
        if round not in self._recent:
            # A str seed is hashed with SHA-512, so that all processes agree. The hash() of a tuple may differ between
            # them.
            edges = self.draw(Random(f"{self.family}/{self.seed}/{round}"))
            drawn = Topology.from_edges(self.n, edges, directed=self.union.directed, family=self.family)
            if self.weight:
                drawn = drawn.with_rows(dict.fromkeys(others, self.weight) for others in drawn.adjacency)
            if len(self._recent) == 8:  # many nodes in one process need the same few rounds
                del self._recent[min(self._recent)]
            self._recent[round] = replace(drawn, names=self.union.names, roles=self.union.roles)
        return self._recent[round]

    def with_members(self, names: Iterable[str], roles: Iterable[str] | None = None) -> Drawn:
        """The same schedule with a name for every seat, and with roles if they are given."""
        return Drawn(self.union.with_members(names, roles), self.draw, self.seed, self.weight)

    def __repr__(self) -> str:
        return f"<Drawn {self.family}: {self.n} seats, anew every round, seed {self.seed}>"
