"""Communities cover a graph, are found where they are planted, and are as many as one asks for."""

import doctest

import networkx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.topology import communities as module
from p2pfl.topology.communities import communities


def test_the_example() -> None:
    assert doctest.testmod(module).failed == 0


@pytest.mark.slow
@given(st.data())
def test_they_cover_and_are_seeded(data: st.DataObject) -> None:
    n = data.draw(st.integers(1, 12))
    node = st.integers(0, n - 1)
    edges = data.draw(st.lists(st.tuples(node, node).filter(lambda edge: edge[0] != edge[1])) if n > 1 else st.just([]))
    fewest = data.draw(st.integers(1, n))
    found = communities(n, edges, fewest, seed=1)
    assert sorted(node for part in found for node in part) == list(range(n))
    assert len(found) >= fewest and all(found)
    assert communities(n, edges, fewest, seed=1) == found


def test_planted_ones_are_found() -> None:
    graph = networkx.ring_of_cliques(5, 6)
    found = communities(30, graph.edges(), 5, seed=3)
    assert sorted(found) == [list(range(first, first + 6)) for first in range(0, 30, 6)]


@pytest.mark.parametrize("fewest", [2, 6])
def test_a_clique_is_taken_apart_if_it_must_be(fewest: int) -> None:
    assert len(communities(6, networkx.complete_graph(6).edges(), fewest, seed=0)) >= fewest
