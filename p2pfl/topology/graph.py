"""The class `Topology`: an immutable graph of the links between the seats 0 .. n-1.

It is pure Python, because every node imports it. Matrices are in `mixing`, drawings in `draw`.
"""

import hashlib
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise

from p2pfl.errors import ConfigError

__all__ = ["OPEN", "Edge", "Topology"]

Edge = tuple[int, int]
OPEN = "open"
"""The family of an open course among peers, whose links an overlay chooses during the run."""


@dataclass(frozen=True, repr=False)
class Topology:
    """An immutable graph over `n` seats. `adjacency[seat]` has the seats that `seat` sends to, in ascending order.

    A seat is a place in the graph. The assignment of nodes to seats is elsewhere. `names` and `roles` are empty or have
    one entry per seat. `rows` has the mixing weights that some families prescribe, one per entry of `adjacency`.

    >>> square = Topology.from_edges(4, [(0, 1), (1, 2), (2, 3), (3, 0)], family="ring")
    >>> square
    <Topology ring: 4 seats, 4 edges, degree 2>
    >>> square.neighbors(0)
    (1, 3)

    Raises ConfigError for edges, names or roles that do not fit the seats.
    """

    adjacency: tuple[tuple[int, ...], ...]
    directed: bool = False
    family: str = "custom"
    names: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    rows: tuple[tuple[float, ...], ...] = ()

    def __post_init__(self) -> None:
        if not self.adjacency:
            raise ConfigError("n is 0; it must be at least 1")
        for field, values in (("names", self.names), ("roles", self.roles), ("rows", self.rows)):
            if values and len(values) != self.n:
                raise ConfigError(f"{field} has {len(values)} entries; it must have {self.n}, one for each seat")
        if len(set(self.names)) != len(self.names):
            twice = next(name for name in self.names if self.names.count(name) > 1)
            raise ConfigError(f"names must differ, but {twice!r} appears twice; rename one of them")
        last: tuple[int, ...] | None = None
        for seat, others in enumerate(self.adjacency):
            if others is not last or seat in others:  # the clients of a large star share one tuple
                self._check_seat(seat, others)
            last = others

    def _check_seat(self, seat: int, others: tuple[int, ...]) -> None:
        if any(a >= b for a, b in pairwise(others)) or seat in others:
            raise ConfigError(
                f"the neighbors of seat {seat} must be different, in ascending order, and not {seat} itself"
            )
        if others and not 0 <= others[0] <= others[-1] < self.n:
            raise ConfigError(f"seat {seat} has a neighbor outside 0..{self.n - 1}: {others}")

    @classmethod
    def from_edges(
        cls,
        n: int,
        edges: Iterable[Edge],
        *,
        directed: bool = False,
        family: str = "custom",
        roles: tuple[str, ...] = (),
    ) -> Topology:
        """Build a topology from pairs of seats.

        Loops and repeated edges are dropped. Undirected edges count both ways.
        """
        others: list[set[int]] = [set() for _ in range(n)]
        for a, b in edges:
            if not (0 <= a < n and 0 <= b < n):
                raise ConfigError(f"edge ({a}, {b}) is outside the seats 0..{n - 1}; raise n or drop the edge")
            others[a].add(b)
            if not directed:
                others[b].add(a)
        adjacency = tuple(tuple(sorted(found - {seat})) for seat, found in enumerate(others))
        return cls(adjacency, directed, family, roles=roles)

    @property
    def n(self) -> int:
        """The number of seats."""
        return len(self.adjacency)

    def neighbors(self, seat: int) -> tuple[int, ...]:
        """The seats that `seat` sends to."""
        return self.adjacency[seat]

    def senders(self, seat: int) -> tuple[int, ...]:
        """The seats that send to `seat`. If the topology is not directed, these are its neighbors."""
        return self._senders[seat] if self.directed else self.adjacency[seat]

    @cached_property
    def _senders(self) -> tuple[tuple[int, ...], ...]:
        found: list[list[int]] = [[] for _ in self.adjacency]
        for seat, others in enumerate(self.adjacency):
            for other in others:
                found[other].append(seat)
        return tuple(map(tuple, found))

    def degree(self, seat: int) -> int:
        """The number of seats that `seat` sends to."""
        return len(self.adjacency[seat])

    @cached_property
    def edges(self) -> tuple[Edge, ...]:
        """Every edge once: as (sender, receiver) if directed, otherwise with the lower seat first."""
        pairs = ((a, b) for a, others in enumerate(self.adjacency) for b in others)
        return tuple((a, b) for a, b in pairs if self.directed or a < b)

    def name(self, seat: int) -> str:
        """The name of the seat, or its number if there are no names."""
        return self.names[seat] if self.names else str(seat)

    def role(self, seat: int) -> str:
        """The role of the seat, such as "server", "edge" or "client"; "peer" if there are no roles."""
        return self.roles[seat] if self.roles else "peer"

    @cached_property
    def is_symmetric(self) -> bool:
        """Whether every edge has one in the opposite direction."""
        return not self.directed or all(self.senders(seat) == self.neighbors(seat) for seat in range(self.n))

    @cached_property
    def is_connected(self) -> bool:
        """Whether messages from any seat can reach all others, along the direction of the edges."""
        reached = len(self.distances(0)) == self.n
        return reached and (not self.directed or len(self._walk(0, self._senders)) == self.n)

    def distances(self, seat: int) -> dict[int, int]:
        """The number of hops from `seat` to every reachable seat, nearest first.

        >>> Topology.from_edges(3, [(0, 1), (1, 2)]).distances(0)
        {0: 0, 1: 1, 2: 2}
        """
        return self._walk(seat, self.adjacency)

    @staticmethod
    def _walk(start: int, adjacency: tuple[tuple[int, ...], ...]) -> dict[int, int]:
        hops = {start: 0}
        queue = deque([start])
        while queue:
            seat = queue.popleft()
            for other in adjacency[seat]:
                if other not in hops:
                    hops[other] = hops[seat] + 1
                    queue.append(other)
        return hops

    @property
    def is_tree(self) -> bool:
        """Whether there is exactly one path between any two seats. `parent` and `children` need this."""
        return self.is_symmetric and self.is_connected and sum(map(len, self.adjacency)) == 2 * (self.n - 1)

    @cached_property
    def _parents(self) -> tuple[int | None, ...]:
        if not self.is_tree:
            raise ConfigError(
                f"topology {self.family!r} has no parents and children; choose a tree, a star or a hierarchy"
            )
        hops = self.distances(0)
        return (None, *(min(self.adjacency[seat], key=hops.__getitem__) for seat in range(1, self.n)))

    def parent(self, seat: int) -> int | None:
        """The neighbor towards the root at seat 0; None for the root. Raises ConfigError if the graph is not a tree."""
        return self._parents[seat]

    def children(self, seat: int) -> tuple[int, ...]:
        """The neighbors away from the root at seat 0. Raises ConfigError if the graph is not a tree."""
        return tuple(other for other in self.adjacency[seat] if other != self._parents[seat])

    def with_members(self, names: Iterable[str], roles: Iterable[str] | None = None) -> Topology:
        """The same graph with a name for every seat, and with roles if they are given."""
        return replace(self, names=tuple(names), roles=self.roles if roles is None else tuple(roles))

    def with_rows(self, rows: Iterable[Mapping[int, float]]) -> Topology:
        """The same graph with prescribed mixing weights: `rows[seat][other]`, for every neighbor of every seat."""
        aligned = (tuple(row[other] for other in self.adjacency[seat]) for seat, row in enumerate(rows))
        return replace(self, rows=tuple(aligned))

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the graph, 16 hex digits, that is equal for equal graphs on every host."""
        lines = ";".join(",".join(map(str, others)) for others in self.adjacency)
        return hashlib.sha256(lines.encode()).hexdigest()[:16]

    # A topology is also the simplest schedule, with the same graph in every round (see `schedule`).

    @property
    def period(self) -> int:
        """Always 1, because all rounds have the same graph."""
        return 1

    @property
    def union(self) -> Topology:
        """All links of all rounds: this graph itself."""
        return self

    def at(self, round: int) -> Topology:
        """The graph of a round: this graph itself."""
        return self

    def __repr__(self) -> str:
        if self.family == OPEN:
            return f"<Topology open: {self.n} seats at first>"
        degrees = sorted({len(others) for others in self.adjacency})
        degree = f"{degrees[0]}" if len(degrees) == 1 else f"{degrees[0]}..{degrees[-1]}"
        arcs = sum(map(len, self.adjacency))
        edges = f"{arcs} directed edges" if self.directed else f"{arcs // 2} edges"
        broken = "" if self.is_connected else ", not connected"
        return f"<Topology {self.family}: {self.n} seats, {edges}, degree {degree}{broken}>"
