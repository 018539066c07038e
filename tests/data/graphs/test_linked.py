"""Examples that are nodes of a graph: propagation against its closed form, and the data exchanged between clients."""

from dataclasses import replace

import networkx
import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from p2pfl.data.dataset import Dataset
from p2pfl.data.graphs.linked import crossing_notes, propagate, propagated, settle
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.errors import ConfigError

SCHEMES = ["iid", "dirichlet", "lognormal", "community"]


def dense(x: Tensor, adjacency: Tensor, hops: int) -> Tensor:
    """The paper's formula, with matrices: (D^-1/2 (A + I) D^-1/2)^hops x."""
    looped = adjacency.double() + torch.eye(len(x), dtype=torch.float64)
    scale = torch.diag(looped.sum(1) ** -0.5)
    return torch.linalg.matrix_power(scale @ looped @ scale, hops) @ x.double()


def adjacency_of(edges: Tensor, n: int) -> Tensor:
    found = torch.zeros(n, n, dtype=torch.bool)
    found[edges[0], edges[1]] = found[edges[1], edges[0]] = True
    return found


def graph(n: int = 60, links: int = 150, seed: int = 0) -> Dataset:
    """Random nodes of three classes: a third each for training, for testing, and for neither."""
    rng = np.random.default_rng(seed)
    ends = np.sort(rng.integers(0, n, (2, links)), axis=0)
    edges = torch.from_numpy(np.unique(ends[:, ends[0] != ends[1]], axis=1))
    x = torch.from_numpy(rng.standard_normal((n, 4)).astype(np.float32))
    rows = torch.arange(n)
    y = torch.from_numpy(rng.permutation(n) % 3)
    return Dataset("random", x, y, ("a", "b", "c"), rows[::3], rows[1::3], edges=edges)


@pytest.mark.slow
@given(st.integers(1, 9), st.integers(0, 30), st.integers(0, 3), st.integers(0, 99))
def test_propagation_is_the_closed_form(n: int, links: int, hops: int, seed: int) -> None:
    nodes = graph(n, links, seed)
    assert nodes.edges is not None
    expected = dense(nodes.x, adjacency_of(nodes.edges, n), hops)
    torch.testing.assert_close(propagated(nodes, hops).x.double(), expected, atol=1e-5, rtol=1e-5)


def test_who_hears_need_not_be_heard() -> None:
    """Node 0 receives the features of 1, and 1 receives none: the degrees are 2 and 1."""
    found = propagate(torch.tensor([[1.0], [1.0]]), torch.tensor([[0], [1]]), 1)
    assert found.flatten().tolist() == pytest.approx([0.5 + 0.5**0.5, 1.0])


def test_images_keep_their_shape() -> None:
    assert propagate(torch.ones(3, 1, 2, 2), torch.tensor([[0], [1]]), 2).shape == (3, 1, 2, 2)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_every_node_has_one_client_and_clients_know_their_own_edges(scheme: str) -> None:
    nodes = graph()
    settled, spec = settle(nodes, 2, PartitionSpec(scheme=scheme, consistent=True, sigma=0.3), 4, seed=5)
    holders = settled.groups
    assert holders is not None and nodes.edges is not None
    assert set(holders.tolist()) == {0, 1, 2, 3}
    inside = adjacency_of(nodes.edges, 60) & (holders[:, None] == holders)
    torch.testing.assert_close(settled.x.double(), dense(nodes.x, inside, 2), atol=1e-5, rtol=1e-5)
    shards = partition(settled, spec, 4, seed=5)
    tests = partition_test(settled, spec, shards, seed=5)
    for client in range(4):
        own = {*(holders == client).nonzero().flatten().tolist()}
        assert {*shards[client].indices.tolist()} == own & {*nodes.train_indices.tolist()} != set()
        assert {*tests[client].indices.tolist()} == own & {*nodes.test_indices.tolist()}
    again, _ = settle(nodes, 2, PartitionSpec(scheme=scheme, sigma=0.3), 4, seed=5)
    assert torch.equal(again.x, settled.x)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_nothing_crosses_from_one_client_to_another(scheme: str) -> None:
    nodes, spec = graph(), PartitionSpec(scheme=scheme, sigma=0.3)
    before, _ = settle(nodes, 2, spec, 4, seed=0)
    assert before.groups is not None
    other = before.groups == 2
    after, _ = settle(replace(nodes, x=torch.where(other[:, None], 1e6, nodes.x)), 2, spec, 4, seed=0)
    assert torch.equal(after.x[~other], before.x[~other])
    assert not torch.equal(after.x[other], before.x[other])


def test_sums_tell_of_neighbors_elsewhere_but_of_none_alone() -> None:
    """0 and 1 belong to one client, the rest to another: 0 has two neighbours there, 1 has one, and 4 has one here."""
    edges = torch.tensor([[0, 0, 1, 2], [2, 3, 4, 3]])
    x, y, rows = torch.eye(5), torch.tensor([0, 0, 1, 1, 1]), torch.arange(5)
    nodes = Dataset("five", x, y, ("a", "b"), rows, rows[:0], rows.new_tensor([0, 0, 1, 1, 1]), ("u", "v"), edges=edges)
    told, _ = settle(nodes, 1, PartitionSpec(scheme="natural", edges="sums"), 2, seed=0)
    assert (told.x > 0).int().tolist() == [
        [1, 0, 1, 1, 0],
        [0, 1, 0, 0, 0],
        [0, 0, 1, 1, 0],
        [0, 0, 1, 1, 0],
        [0, 0, 0, 0, 1],
    ]


def test_where_all_have_several_neighbors_elsewhere_sums_give_the_whole_graph() -> None:
    nodes = replace(graph(12), edges=torch.combinations(torch.arange(12)).T)
    own, sums = (settle(nodes, 2, PartitionSpec(edges=edges), 3, seed=0)[0].x for edges in ("own", "sums"))
    whole = propagated(nodes, 2).x
    torch.testing.assert_close(sums, whole)
    assert not torch.allclose(own, whole, atol=0.1)


@pytest.mark.slow
def test_communities_have_few_edges_between_them() -> None:
    nodes = load_dataset(DataSpec(source="polblogs"))
    shares = []
    for scheme in ("iid", "community"):
        spec = PartitionSpec(scheme=scheme)
        (note,) = crossing_notes(settle(nodes, 2, spec, 5, seed=0)[0], spec)
        shares.append(int(note.partition("%")[0]))
    assert shares[0] == pytest.approx(80, abs=2)  # four of five neighbours belong to other clients
    assert shares[1] < 50


def test_few_training_nodes_are_spread_over_the_clients() -> None:
    """There are twelve communities of five nodes. Four of them have one training node."""
    edges = torch.tensor([*networkx.ring_of_cliques(12, 5).edges()]).T
    rows = torch.arange(60)
    nodes = Dataset("twelve", torch.eye(60), rows % 2, ("a", "b"), torch.tensor([2, 7, 22, 27]), rows[59:], edges=edges)
    settled, _ = settle(nodes, 1, PartitionSpec(scheme="community"), 4, seed=0)
    assert settled.groups is not None
    assert sorted(settled.groups[nodes.train_indices].tolist()) == [0, 1, 2, 3]


def test_what_is_no_graph_stays_as_it_is() -> None:
    digits, spec = load_dataset(DataSpec()), PartitionSpec()
    assert settle(digits, 2, spec, 4, 0) == (digits, spec)
    assert propagated(digits, 2) is digits
    assert crossing_notes(digits, spec) == []


@pytest.mark.parametrize(
    ("nodes", "spec", "clients", "sentence"),
    [
        (None, PartitionSpec(scheme="community"), 4, "scheme is community, but digits has no edges; use another"),
        (None, PartitionSpec(edges="sums"), 4, "partition.edges is sums, but digits has no edges; leave it out"),
        (graph(), PartitionSpec(scheme="bootstrap"), 4, "a node can have only one client; use iid"),
        (graph(), PartitionSpec(scheme="community"), 61, "there are 60 nodes for 61 clients"),
        (graph(), PartitionSpec(scheme="community", min_examples=6), 4, "community leaves a client with .; use"),
        (graph(), PartitionSpec(scheme="iid", min_examples=6), 4, "min_examples is 6 for 4 clients"),
    ],
)
def test_mistakes(nodes: Dataset | None, spec: PartitionSpec, clients: int, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        settle(nodes or load_dataset(DataSpec()), 2, spec, clients, 0)
