"""Graphs that follow a fixed rule, without a seed. Roots and hubs are at seat 0."""

import math
from itertools import combinations, pairwise

from p2pfl.errors import ConfigError, require
from p2pfl.topology.graph import Edge, Topology

__all__ = [
    "adjacency", "bipartite", "chain", "clustered", "double_binary_tree", "edge_list", "exponential", "full", "grid",
    "hierarchy", "hypercube", "latency", "ring", "shallow_tree", "star", "torus", "tree",
]  # fmt: skip


def chain(n: int) -> Topology:
    """A line. Of all graphs, it needs the most rounds to agree."""
    return Topology.from_edges(n, pairwise(range(n)), family="chain")


def ring(n: int) -> Topology:
    """A circle: degree 2 for any size.

    >>> ring(5).neighbors(0)
    (1, 4)
    """
    return Topology.from_edges(n, ((i, (i + 1) % n) for i in range(n)), family="ring")


def star(n: int) -> Topology:
    """A server at seat 0 and n - 1 clients."""
    roles = ("server",) + ("client",) * (n - 1)
    # all clients share one tuple, because there may be a million
    adjacency = (tuple(range(1, n)), *(((0,),) * (n - 1)))
    return Topology(adjacency, family="star", roles=roles)


def full(n: int) -> Topology:
    """Links between all seats: exact agreement in one round, with n - 1 messages per seat."""
    return Topology.from_edges(n, combinations(range(n), 2), family="full")


def _rows(family: str, n: int, rows: int | None) -> int:
    """Check `rows`, or choose them so that the rectangle of n seats is as square as possible."""
    if rows is None:
        rows = max(r for r in range(1, math.isqrt(n) + 1) if n % r == 0)
        if rows == 1:
            raise ConfigError(
                f"n is {n}, which gives no rectangle for family {family!r}; choose an n such as {(n + 1) // 2 * 2}"
            )
    if rows < 2 or n % rows or n // rows < 2:
        raise ConfigError(
            f"rows is {rows}, which gives no rectangle for n = {n}; choose a divisor of n between 2 and n / 2"
        )
    return rows


def grid(n: int, rows: int | None = None) -> Topology:
    """A rectangle with `rows` rows, by default as square as possible. Seats are numbered along the rows."""
    columns = n // _rows("grid", n, rows)
    right = ((i, i + 1) for i in range(n) if (i + 1) % columns)
    down = ((i, i + columns) for i in range(n - columns))
    return Topology.from_edges(n, (*right, *down), family="grid")


def torus(n: int, rows: int | None = None) -> Topology:
    """A grid whose opposite sides are linked: degree 4. It mixes in O(n) rounds, where a ring needs O(n²)."""
    columns = n // _rows("torus", n, rows)
    right = ((i, i - i % columns + (i + 1) % columns) for i in range(n))
    down = ((i, (i + columns) % n) for i in range(n))
    return Topology.from_edges(n, (*right, *down), family="torus")


def hypercube(n: int) -> Topology:
    """Links seats whose numbers differ in one bit: degree log2 n. `n` must be a power of two."""
    bits = n.bit_length() - 1
    require(n == 1 << bits, f"n is {n}; for a hypercube, it must be a power of two, such as {1 << bits} or {2 << bits}")
    return Topology.from_edges(n, ((i, i ^ (1 << bit)) for i in range(n) for bit in range(bits)), family="hypercube")


def tree(n: int, arity: int = 2) -> Topology:
    """A tree with `arity` children per seat, filled level by level from the root at seat 0."""
    require(arity >= 1, f"arity is {arity}; it must be at least 1")
    return Topology.from_edges(n, (((i - 1) // arity, i) for i in range(1, n)), family="tree")


def shallow_tree(n: int) -> Topology:
    """Two levels below seat 0, with about as many branches as leaves per branch: at most 4 hops, and about sqrt(n)
    links.
    """
    branches = max(1, round((n - 1) ** 0.5))
    above = (0 if seat <= branches else 1 + (seat - 1) % branches for seat in range(1, n))
    return Topology.from_edges(n, zip(above, range(1, n), strict=True), family="shallow-tree")


def binary_trees(n: int) -> tuple[list[Edge], list[Edge]]:
    """The edges of two spanning binary trees. (Almost) every inner seat of one tree is a leaf of the other.

    P. Sanders, J. Speck, J. L. Träff: "Two-tree algorithms for full bandwidth broadcast, reduction and scan", Parallel
    Computing 35 (2009). The first tree orders seats by their lowest set bit. The second one mirrors it (n even) or
    shifts it.
    """
    first: list[Edge] = []
    for seat in range(1, n):
        bit = seat & -seat
        above = (seat ^ bit) | (bit << 1)
        first.append((above if above < n else seat ^ bit, seat))
    second = [(n - 1 - a, n - 1 - b) if n % 2 == 0 else ((a + 1) % n, (b + 1) % n) for a, b in first]
    return first, second


def double_binary_tree(n: int) -> Topology:
    """Two spanning binary trees that share the load: degree at most 4, diameter O(log n)."""
    first, second = binary_trees(n)
    return Topology.from_edges(n, first + second, family="double-binary-tree")


def clustered(n: int, size: int = 4) -> Topology:
    """Cliques of `size` seats in a circle, with one link between neighbouring cliques: a social network.

    Also known as a "connected caveman" graph.
    """
    require(2 <= size <= n, f"size is {size}; for n = {n}, it must be between 2 and n")
    count = n // size
    # if `size` does not divide n, the cliques' sizes differ by at most one
    cuts = [n * c // count for c in range(count + 1)]
    cliques = (pair for a, b in pairwise(cuts) for pair in combinations(range(a, b), 2))
    bridges = ((end - 1, end % n) for end in cuts[1:]) if count > 1 else ()
    return Topology.from_edges(n, (*cliques, *bridges), family="clustered")


def bipartite(n: int, degree: int | None = None) -> Topology:
    """Links even seats ("active") to odd seats ("passive"), so that pairwise averaging cannot deadlock (AD-PSGD).

    All such links exist unless `degree` is given. Then seat i is linked to i ± 1, i ± 3 ... around the circle, which
    needs an even n.
    """
    roles = tuple("passive" if i % 2 else "active" for i in range(n))
    if degree is None:
        pairs = ((i, j) for i in range(0, n, 2) for j in range(1, n, 2))
        return Topology.from_edges(n, pairs, family="bipartite", roles=roles)
    if n % 2 or not 1 <= degree <= n // 2:
        raise ConfigError(f"degree is {degree} and n is {n}; choose an even n, and a degree between 1 and n / 2")
    steps = [step * sign for step in range(1, n, 2) for sign in (1, -1)][:degree]
    pairs = ((i, (i + step) % n) for i in range(0, n, 2) for step in steps)
    return Topology.from_edges(n, pairs, family="bipartite", roles=roles)


def exponential(n: int) -> Topology:
    """Directed: seat i sends to i + 1, i + 2, i + 4 ... around the circle. Mixes in O(log n) rounds.

    B. Ying et al.: "Exponential Graph is Provably Efficient for Decentralized Deep Training", NeurIPS 2021,
    https://arxiv.org/abs/2110.13363.
    """
    hops = [1 << k for k in range((n - 1).bit_length())]
    edges = ((i, (i + hop) % n) for i in range(n) for hop in hops)
    return Topology.from_edges(n, edges, directed=True, family="exponential")


def hierarchy(n: int, edges: int = 2) -> Topology:
    """A server at seat 0, then `edges` edge servers, then the clients, divided equally among the edge servers.

    >>> cloud = hierarchy(7, edges=2)
    >>> cloud.children(0), cloud.children(1), cloud.parent(6)
    ((1, 2), (3, 4), 2)
    """
    clients = n - 1 - edges
    if edges < 1 or clients < edges:
        raise ConfigError(
            f"edges is {edges} and n is {n}; choose edges >= 1 and n >= 1 + 2 * edges, so that each edge has a client"
        )
    relays = ((0, relay) for relay in range(1, edges + 1))
    leaves = ((1 + c * edges // clients, 1 + edges + c) for c in range(clients))
    roles = ("server",) + ("edge",) * edges + ("client",) * clients
    return Topology.from_edges(n, (*relays, *leaves), family="hierarchy", roles=roles)


def edge_list(n: int, edges: list[tuple[int, int]], directed: bool = False) -> Topology:
    """A graph with exactly these edges, given as pairs of seats."""
    return Topology.from_edges(n, edges, directed=directed, family="edges")


def adjacency(n: int, matrix: list[list[int]]) -> Topology:
    """A graph from an n × n matrix of 0 and 1. Row i marks the seats that seat i sends to.

    It is directed unless the matrix is symmetric.
    """
    if len(matrix) != n or any(len(row) != n or not set(row) <= {0, 1} for row in matrix):
        raise ConfigError(f"matrix must have {n} rows of {n} numbers, each 0 or 1, because n is {n}")
    directed = any(matrix[i][j] != matrix[j][i] for i in range(n) for j in range(i))
    found = ((i, j) for i in range(n) for j in range(n) if matrix[i][j])
    return Topology.from_edges(n, found, directed=directed, family="adjacency")


def latency(n: int, latency_ms: list[list[float]], nearest: int = 3) -> Topology:
    """Links every seat to its `nearest` others by latency, and adds the minimum spanning tree, so that it is connected.

    `latency_ms` is an n × n matrix in milliseconds. The slower of two directions counts. The lower seat wins a tie.
    """
    if len(latency_ms) != n or any(len(row) != n for row in latency_ms):
        raise ConfigError(f"latency_ms must have {n} rows of {n} numbers, because n is {n}")
    if not all(0 <= delay < math.inf for row in latency_ms for delay in row):
        raise ConfigError("latency_ms must have only finite numbers of milliseconds, none of them negative")
    require(0 <= nearest < n, f"nearest is {nearest}; for n = {n}, it must be between 0 and n - 1")
    import networkx as nx  # noqa: PLC0415 - slow to import, and nodes do not need it

    delay = [[max(latency_ms[i][j], latency_ms[j][i]) for j in range(n)] for i in range(n)]
    graph = nx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_weighted_edges_from((i, j, delay[i][j]) for i, j in combinations(range(n), 2))
    backbone = list(nx.minimum_spanning_edges(graph, data=False))
    close = [(i, j) for i in range(n) for j in sorted(set(range(n)) - {i}, key=lambda j: delay[i][j])[:nearest]]
    return Topology.from_edges(n, backbone + close, family="latency")
