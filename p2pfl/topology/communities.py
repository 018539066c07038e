"""Finds the communities of a graph: groups of nodes with many edges inside and few between them."""

from collections.abc import Iterable, Mapping

__all__ = ["communities", "minimum_cut"]


def communities(n: int, edges: Iterable[tuple[int, int]], fewest: int, seed: int) -> list[list[int]]:
    """The communities of a graph over 0 .. n-1, at least `fewest` of them. Each is sorted, and the largest comes first.

    Blondel et al., "Fast unfolding of communities in large networks", J. Stat. Mech. 2008,
    https://arxiv.org/abs/0803.0476. If it finds too few, it tries again with twice the resolution.

    >>> communities(6, [(0, 1), (1, 2), (2, 0), (2, 3), (3, 4), (4, 5), (5, 3)], 2, seed=0)
    [[0, 1, 2], [3, 4, 5]]
    """
    import networkx  # noqa: PLC0415 - slow to import, and few data sets are graphs

    assert fewest <= n, "there are more communities than nodes"
    graph = networkx.Graph()
    graph.add_nodes_from(range(n))
    graph.add_edges_from(edges)
    resolution, found = 1.0, list[list[int]]()
    while len(found) < fewest:
        parts = networkx.community.louvain_communities(graph, resolution=resolution, seed=seed)
        found = [sorted(part) for part in parts]
        resolution *= 2
    return sorted(found, key=lambda part: (-len(part), part))


def minimum_cut(weights: Mapping[tuple[int, int], float]) -> list[list[int]]:
    """The two sides of the lightest cut of a connected graph, by Stoer and Wagner. That with the lowest node is first.

    >>> minimum_cut({(0, 1): 1.0, (1, 2): 5.0, (0, 2): 1.0})
    [[0], [1, 2]]
    """
    import networkx as nx  # noqa: PLC0415 - slow to import

    graph = nx.Graph()
    graph.add_weighted_edges_from((*pair, weight) for pair, weight in weights.items())
    return sorted(map(sorted, nx.stoer_wagner(graph)[1]))
