"""Random connected graphs, drawn by networkx from a seed.

The same seed gives the same graph in every process with the same version of networkx. Compare `Topology.fingerprint` to
check this.
"""

import math
from collections.abc import Callable
from random import Random
from typing import Any

from p2pfl.errors import ConfigError, require
from p2pfl.topology.graph import Topology

__all__ = ["barabasi_albert", "erdos_renyi", "regular", "watts_strogatz"]

_TRIES = 100


def _connected(family: str, draw: Callable[[Any, Random], Any], seed: int, mend: str) -> Topology:
    import networkx  # noqa: PLC0415 - slow to import, and only these families need it

    rng = Random(f"{family}/{seed}")
    for _ in range(_TRIES):
        graph = draw(networkx, rng)
        topology = Topology.from_edges(len(graph), graph.edges, family=family)
        if topology.is_connected:
            return topology
    raise ConfigError(f"{_TRIES} draws of family {family!r} gave no connected graph; {mend}")


def regular(n: int, degree: int = 4, seed: int = 0) -> Topology:
    """A uniformly random graph with `degree` neighbors for every seat. Most of these are good expanders."""
    if not 1 <= degree < n or n * degree % 2:
        raise ConfigError(f"degree is {degree} and n is {n}; choose 1 <= degree < n, so that n * degree is even")
    return _connected("regular", lambda nx, rng: nx.random_regular_graph(degree, n, rng), seed, "choose degree >= 3")


def erdos_renyi(n: int, probability: float | None = None, seed: int = 0) -> Topology:
    """Every edge exists with the same `probability`.

    The default is 2 ln(n) / n, twice the threshold for connectivity.
    """
    threshold = math.log(n) / n
    probability = min(1.0, 2 * threshold) if probability is None else probability
    require(0 < probability <= 1, f"probability is {probability}; it must be above 0 and at most 1")
    mend = f"raise probability = {probability:g} above ln(n) / n = {threshold:.3f}"
    return _connected("erdos-renyi", lambda nx, rng: nx.gnp_random_graph(n, probability, rng), seed, mend)


def watts_strogatz(n: int, degree: int = 4, rewire: float = 0.3, seed: int = 0) -> Topology:
    """A small world: a ring of `degree` nearest neighbors, in which each edge moves with probability `rewire`.

    D. J. Watts, S. H. Strogatz: "Collective dynamics of 'small-world' networks", Nature 393 (1998).
    """
    if degree % 2 or not 2 <= degree < n:
        raise ConfigError(f"degree is {degree}; for n = {n}, it must be even, and between 2 and n - 1")
    require(0 <= rewire <= 1, f"rewire is {rewire}; it must be between 0 and 1")
    mend = "raise degree or lower rewire"
    return _connected("watts-strogatz", lambda nx, rng: nx.watts_strogatz_graph(n, degree, rewire, rng), seed, mend)


def barabasi_albert(n: int, attach: int = 2, seed: int = 0) -> Topology:
    """Seats join one by one, and link to `attach` others, preferably well-linked ones: a few hubs, many leaves.

    A.-L. Barabási, R. Albert: "Emergence of Scaling in Random Networks", Science 286 (1999).
    """
    require(1 <= attach < n, f"attach is {attach}; for n = {n}, it must be between 1 and n - 1")
    return _connected("barabasi-albert", lambda nx, rng: nx.barabasi_albert_graph(n, attach, rng), seed, "raise attach")
