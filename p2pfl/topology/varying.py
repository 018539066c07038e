"""Topology families whose graph changes every round. They need few messages per round, and still agree quickly."""

from collections.abc import Sequence
from itertools import combinations, product
from random import Random
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, require
from p2pfl.topology.fixed import full
from p2pfl.topology.graph import Edge, Topology
from p2pfl.topology.schedule import Cycle, Drawn

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

__all__ = [
    "activation", "base_graph", "epidemic_local", "epidemic_oracle", "link_weight", "matcha", "matchings", "moshpit",
    "one_peer_exponential", "random_matching",
]  # fmt: skip


def one_peer_exponential(n: int) -> Cycle:
    """Directed: in round t, seat i sends only to i + 2^(t mod ⌈log2 n⌉).

    Agreement is exact after log2 n rounds if n is a power of two, and otherwise approximate. B. Ying et al., NeurIPS
    2021, https://arxiv.org/abs/2110.13363.

    >>> one_peer_exponential(8).at(2).neighbors(1)
    (5,)
    """
    name = "one-peer-exponential"
    hops = [1 << k for k in range((n - 1).bit_length())] or [1]
    rounds = (((i, (i + hop) % n) for i in range(n)) for hop in hops)
    return Cycle(tuple(Topology.from_edges(n, edges, directed=True, family=name) for edges in rounds), name)


def moshpit(n: int, dims: int = 2, side: int | None = None) -> Cycle:
    """Seats on a grid of `dims` dimensions. In each round, all seats along one axis average their models.

    In round t, this is axis number t mod dims. Agreement is exact after `dims` rounds if side ** dims == n. The default
    `side` is the smallest one with room for all seats. M. Ryabinin, E. Gorbunov, V. Plokhotnyuk, G. Pekhimenko:
    "Moshpit SGD: Communication-Efficient Decentralized Training on Heterogeneous Unreliable Devices", NeurIPS 2021,
    https://arxiv.org/abs/2103.03239.

    Deviation: seats keep their places. In the paper, a peer's number in its last group becomes its next coordinate.
    With a tenth of 8 x 8 seats absent in each round, the variance shrinks equally fast.
    """
    require(dims >= 1, f"dims is {dims}; it must be at least 1")
    side = next(s for s in range(1, n + 1) if s**dims >= n) if side is None else side
    if side**dims < n:
        raise ConfigError(
            f"side is {side} and dims is {dims}, which is room for {side**dims} of n = {n} seats; raise side or dims"
        )
    rounds = []
    for axis in range(dims):
        groups: dict[tuple[int, ...], list[int]] = {}
        for seat, place in zip(range(n), product(range(side), repeat=dims), strict=False):
            groups.setdefault(place[:axis] + place[axis + 1 :], []).append(seat)
        pairs = (pair for group in groups.values() for pair in combinations(group, 2))
        rounds.append(Topology.from_edges(n, pairs, family="moshpit"))
    return Cycle(tuple(rounds), "moshpit")


Row = dict[int, float]
_Round = dict[int, Row]  # seat -> neighbor -> weight


def base_graph(n: int, k: int = 1) -> Cycle:
    """Exact agreement after finitely many rounds for any n, with at most k neighbors per seat in each round.

    Y. Takezawa, R. Sato, H. Bao, K. Niwa, M. Yamada: "Beyond Exponential Graph", NeurIPS 2023,
    https://arxiv.org/abs/2305.11420 (the Simple Base-(k+1) Graph). The seats are divided into blocks whose sizes are
    powers of k + 1. First, cliques agree inside each group of blocks. Then weighted links bring the mean of every block
    to the mean of all. Finally, cliques agree inside the blocks again; the large blocks do this while the small ones
    still wait for their turn.
    """
    require(k >= 1, f"k is {k}; it must be at least 1")
    if _factors(n, k + 1) is not None:
        return _prescribed(n, _hyper_hypercube(list(range(n)), k + 1))
    groups = _blocks(n, k + 1)  # each group is a list of blocks of equal size
    inside = [_hyper_hypercube([seat for block in blocks for seat in block], k + 1) for blocks in groups]
    rounds: list[_Round] = [{} for _ in range(max(map(len, inside)))]
    for cliques in inside:
        for number, clique in enumerate(cliques):
            rounds[number] |= clique
    start = len(rounds)
    for number, blocks in enumerate(groups[:-1]):
        rest = [seat for later in groups[number + 1 :] for block in later for seat in block]
        again = [_hyper_hypercube(block, k + 1) for block in blocks]
        while len(rounds) < start + number + 1 + max(map(len, again)):
            rounds.append({})
        rounds[start + number] |= _bridge(blocks, rest)
        for cliques in again:
            for later, clique in enumerate(cliques, start + number + 1):
                rounds[later] |= clique
    return _prescribed(n, rounds)


def _factors(n: int, base: int) -> list[int] | None:
    """Write n as a product of as few factors as possible, from 2 to `base`. None if a prime factor is larger."""
    factors: list[int] = []
    while n > 1:
        factor = next((f for f in range(base, 1, -1) if n % f == 0), None)
        if factor is None:
            return None
        factors.append(factor)
        n //= factor
    return factors


def _blocks(n: int, base: int) -> list[list[list[int]]]:
    """Divide 0..n-1 by the digits of n in `base`: a digit d at power p gives d blocks of base ** p seats."""
    power = 1
    while power * base <= n:
        power *= base
    groups, first = [], 0
    while power:
        digit = (n - first) // power
        if digit:
            groups.append([list(range(first + b * power, first + (b + 1) * power)) for b in range(digit)])
        first += digit * power
        power //= base
    return groups


def _hyper_hypercube(seats: list[int], base: int) -> list[_Round]:
    """Rounds of cliques along the axes of a grid. After them, all `seats` agree."""
    rounds: list[_Round] = []
    stride = 1
    for factor in _factors(len(seats), base) or ():
        clique: _Round = {}
        for place, seat in enumerate(seats):
            first = place - place // stride % factor * stride
            clique[seat] = {seats[first + step * stride]: 1 / factor for step in range(factor)}
            del clique[seat][seat]
        rounds.append(clique)
        stride *= factor
    return rounds


def _bridge(blocks: list[list[int]], rest: list[int]) -> _Round:
    """Link every remaining seat to one seat of each block, so that the means of all become equal."""
    weight = len(blocks[0]) / (sum(map(len, blocks)) + len(rest))
    links: _Round = {seat: {} for seat in rest}
    for block in blocks:
        for inner, outer in zip(block, rest, strict=False):
            links[outer][inner] = weight
            links[inner] = {outer: weight}
    return links


def _prescribed(n: int, rounds: list[_Round]) -> Cycle:
    topologies = []
    for links in rounds or [{}]:
        edges = ((seat, other) for seat, row in links.items() for other in row)
        topology = Topology.from_edges(n, edges, family="base")
        topologies.append(topology.with_rows(links.get(seat, {}) for seat in range(n)))
    return Cycle(tuple(topologies), "base")


def random_matching(n: int, seed: int = 0) -> Drawn:
    """In every round, all seats form random pairs. If n is odd, one seat stays alone."""

    def draw(rng: Random) -> list[Edge]:
        seats = rng.sample(range(n), n)
        return list(zip(seats[::2], seats[1::2], strict=False))

    return Drawn(_everybody(n, "random-matching"), draw, seed)


def epidemic_oracle(n: int, degree: int = 4, seed: int = 0) -> Drawn:
    """In every round, a new random graph with `degree` neighbors for every seat (EL-Oracle).

    M. de Vos et al.: "Epidemic Learning: Boosting Decentralized Learning with Randomized Communication", NeurIPS 2023,
    https://arxiv.org/abs/2310.01972.
    """
    if not 1 <= degree < n or n * degree % 2:
        raise ConfigError(f"degree is {degree} and n is {n}; choose 1 <= degree < n, so that n * degree is even")

    def draw(rng: Random) -> list[Edge]:
        import networkx as nx  # noqa: PLC0415 - slow to import, and only this family needs it

        return list(nx.random_regular_graph(degree, n, rng).edges)

    return Drawn(_everybody(n, "epidemic-oracle"), draw, seed)


def epidemic_local(n: int, fanout: int = 4, seed: int = 0) -> Drawn:
    """Directed: in every round, each seat sends to `fanout` random others of its own choice (EL-Local, same paper)."""
    require(1 <= fanout < n, f"fanout is {fanout}; for n = {n}, it must be between 1 and n - 1")

    def draw(rng: Random) -> list[Edge]:
        return [(i, (i + 1 + hop) % n) for i in range(n) for hop in rng.sample(range(n - 1), fanout)]

    return Drawn(_everybody(n, "epidemic-local", directed=True), draw, seed)


def _everybody(n: int, family: str, directed: bool = False) -> Topology:
    return Topology(full(n).adjacency, directed, family)


def matchings(topology: Topology) -> tuple[tuple[Edge, ...], ...]:
    """Divide the edges into matchings: sets of edges without a common seat.

    The algorithm is greedy, and gives at most 2 * max degree - 1 matchings.

    >>> matchings(Topology.from_edges(3, [(0, 1), (1, 2), (0, 2)]))
    (((0, 1),), ((0, 2),), ((1, 2),))
    """
    found: list[list[Edge]] = []
    taken: list[set[int]] = [set() for _ in range(topology.n)]  # seat -> numbers of its matchings
    for a, b in topology.edges:
        number = next(c for c in range(len(found) + 1) if c not in taken[a] and c not in taken[b])
        if number == len(found):
            found.append([])
        found[number].append((a, b))
        taken[a].add(number)
        taken[b].add(number)
    return tuple(map(tuple, found))


def activation(topology: Topology, budget: float = 0.5, steps: int = 300) -> tuple[float, ...]:
    """The best probability for each of `matchings(topology)`, so that the seats agree as soon as possible (MATCHA).

    It maximises λ2 of the expected Laplacian Σ p_j L_j, under 0 <= p <= 1 and Σ p = budget * number of matchings. This
    problem is concave. The method is projected gradient ascent on a soft minimum of the eigenvalues. Unlike a
    subgradient of λ2, it does not depend on the basis that a host chooses for equal eigenvalues. The result is
    rounded to 1e-4 for the same reason.

    J. Wang, A. K. Sahu, Z. Yang, G. Joshi, S. Kar: "MATCHA: Speeding Up Decentralized SGD via Matching Decomposition
    Sampling", 2019, https://arxiv.org/abs/1905.09435.
    """
    require(0 < budget <= 1, f"budget is {budget}; it must be above 0 and at most 1")
    import numpy as np  # noqa: PLC0415 - nodes on fixed graphs do not need it

    parts = [np.array(part).T for part in matchings(topology)]
    total = budget * len(parts)
    chance = np.full(len(parts), budget)
    best, best_value = chance, -1.0
    for step in range(steps):
        laplacian = np.zeros((topology.n, topology.n))
        for share, (a, b) in zip(chance, parts, strict=True):
            laplacian[a, b] = laplacian[b, a] = -share
        np.fill_diagonal(laplacian, -laplacian.sum(1))
        values, vectors = np.linalg.eigh(laplacian)
        if values[1] > best_value + 1e-9:
            best, best_value = chance, values[1]
        sharpness = (values[1:] - values[1]) * (10 + step) / max(values[1], 1e-3)
        soft = np.exp(-sharpness) / np.exp(-sharpness).sum()
        slope = np.array([((vectors[a, 1:] - vectors[b, 1:]) ** 2).sum(0) @ soft for a, b in parts])
        slope -= slope.mean()  # keeps the sum of the chances
        chance = _project(chance + 0.2 / (1 + step) ** 0.5 * slope / max(np.linalg.norm(slope), 1e-9), total)
    return tuple(round(float(share), 4) for share in best)


def _project(point: npt.NDArray[np.float64], total: float) -> npt.NDArray[np.float64]:
    """The nearest point with entries in [0, 1] and the sum `total`.

    All entries are shifted by a number from a bisection.
    """
    low, high = -1.0 - float(point.max()), 1.0 - float(point.min())
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if (point + middle).clip(0, 1).sum() < total else (low, middle)
    clipped: npt.NDArray[Any] = (point + high).clip(0, 1)
    return clipped


def link_weight(topology: Topology, chances: Sequence[float]) -> float:
    """The best single weight alpha for all links. `chances`: the probabilities of `matchings(topology)`.

    As in MATCHA, it minimises the largest eigenvalue of E[W²] - J for W = I - alpha L. For a matching L_j² = 2 L_j, so
    E[W²] = I - 2 alpha A + alpha² (A² + 2 B), where A is the sum of p_j L_j and B is the sum of p_j (1 - p_j) L_j. This
    eigenvalue is convex in alpha. The result is rounded, so that it is the same on all hosts.
    """
    import numpy as np  # noqa: PLC0415 - nodes on fixed graphs do not need it

    mean, spread = np.zeros((2, topology.n, topology.n))
    for share, part in zip(chances, matchings(topology), strict=True):
        a, b = np.array(part).T
        for matrix, weight in ((mean, share), (spread, share * (1 - share))):
            matrix[a, b] = matrix[b, a] = -weight
    for matrix in (mean, spread):
        np.fill_diagonal(matrix, -matrix.sum(1))
    square = mean @ mean + 2 * spread
    rest = np.eye(topology.n) - 1 / topology.n

    def remains(alpha: float) -> float:
        return float(np.linalg.eigvalsh(rest - 2 * alpha * mean + alpha**2 * square)[-1])

    low, high = 0.0, 1.0  # at 1, the two seats of a pair swap their models, which brings them no nearer
    while high - low > 1e-4:
        left, right = low + (high - low) / 3, high - (high - low) / 3
        low, high = (low, right) if remains(left) < remains(right) else (left, high)
    return round(high, 3)


def matcha(topology: Topology, budget: float = 0.5, seed: int = 0, weights: str = "best") -> Drawn:
    """In every round, each matching of `topology` is used with the probability from `activation` (MATCHA).

    On average, `budget` is the share of links in use. `weights`: "best", a single weight for all links, from
    `link_weight`; or "metropolis", which needs 1.3 to 1.7 times as many rounds.
    """
    require(weights in ("best", "metropolis"), f"weights is {weights!r}; it must be 'best' or 'metropolis'")
    parts = matchings(topology)
    chances = activation(topology, budget)

    def draw(rng: Random) -> list[Edge]:
        used = [part for part, chance in zip(parts, chances, strict=True) if rng.random() < chance]
        return [edge for part in used for edge in part]

    union = Topology(topology.adjacency, topology.directed, "matcha", topology.names, topology.roles)
    return Drawn(union, draw, seed, link_weight(topology, chances) if parts and weights == "best" else 0.0)
