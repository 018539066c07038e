"""Examples that are nodes of a graph: each belongs to one client, and its neighbours use its features.

Before training, a node's features are replaced by a weighted mean of the features within `data.hops` steps (F. Wu et
al., "Simplifying Graph Convolutional Networks", ICML 2019, https://arxiv.org/abs/1902.07153). The result is an ordinary
table. The model `logistic` on it is the one in the paper, and everything else that works with tables works too.

Edges between clients are either lost to both, or kept by sums, as in Y. Yao et al., "FedGCN", NeurIPS 2023,
https://arxiv.org/abs/2201.12433. With sums, the client that holds a node learns, by secure aggregation, only the
weighted sum of the features of its neighbours at other clients. The paper sends this once for all hops together; here
it is sent once for each hop. A sum over a single neighbour is not sent. Differences between sums may still reveal
single nodes. When a data set is dealt to hosts, each of them has all of it on disk, so nothing is sent: each host
computes what it would receive.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import require
from p2pfl.topology.communities import communities

__all__ = ["community_holders", "crossing_notes", "holders_of_nodes", "propagate", "propagated", "settle"]

_UNLABELLED = 14  # a stream of the seed


def propagate(x: Tensor, hears: Tensor, hops: int) -> Tensor:
    """S^hops x, where S is the adjacency with self-loops, each entry divided by the root of both nodes' degrees.

    `hears`: (2, pairs) pairs of a receiving node and the node whose features it receives, each pair once.
    """
    n = len(x)
    pairs = torch.cat([hears, torch.arange(n).expand(2, n)], dim=1)
    degrees = torch.bincount(pairs[0], minlength=n).float()
    weights = (degrees[pairs[0]] * degrees[pairs[1]]).rsqrt()
    adjacency = torch.sparse_coo_tensor(pairs, weights, (n, n), check_invariants=True).coalesce()
    table = x.flatten(1)
    for _ in range(hops):
        table = adjacency @ table
    return table.reshape(x.shape)


def propagated(dataset: Dataset, hops: int) -> Dataset:
    """The data set with features propagated over all edges. A data set that is not a graph stays as it is."""
    if dataset.edges is None:
        return dataset
    return replace(dataset, x=propagate(dataset.x, _both_ways(dataset.edges), hops))


def settle(
    dataset: Dataset,
    hops: int,
    spec: PartitionSpec,
    clients: int,
    seed: int,
    places: Sequence[npt.NDArray[np.int64]] | None = None,
) -> tuple[Dataset, PartitionSpec]:
    """Assign every node to a client, whether it is for training, for testing or neither, and propagate features.

    The client's number becomes the node's natural id, which the returned partition uses. A data set that is not a graph
    stays as it is. `places`: see `partition`. Raises ConfigError for a partition that does not fit the data.
    """
    if dataset.edges is None:
        sentence = f"but {dataset.name} has no edges"
        require(spec.scheme != "community", f"partition.scheme is community, {sentence}; use another, such as iid")
        require(spec.edges == "own", f"partition.edges is {spec.edges}, {sentence}; leave it out")
        return dataset, spec
    shared = "partition.scheme is bootstrap, whose clients share examples, but a node can have only one client; use iid"
    require(spec.scheme != "bootstrap", shared)
    spec = replace(spec, min_examples=max(1, spec.min_examples))
    holders = holders_of_nodes(dataset, spec, clients, seed, places)
    hears = _both_ways(dataset.edges)
    elsewhere = _elsewhere(hears, holders)
    heard = ~elsewhere
    if spec.edges == "sums":
        heard |= torch.bincount(hears[0, elsewhere], minlength=len(holders))[hears[0]] > 1
    x = propagate(dataset.x, hears[:, heard], hops)
    names = tuple(f"client {client}" for client in range(clients))
    return replace(dataset, x=x, groups=holders, group_names=names), replace(spec, scheme="natural")


def _both_ways(edges: Tensor) -> Tensor:
    return torch.cat([edges, edges.flip(0)], dim=1)


def _elsewhere(edges: Tensor, holders: Tensor) -> Tensor:
    """(links,) whether the two ends belong to different clients."""
    return holders[edges[0]] != holders[edges[1]]


def holders_of_nodes(
    dataset: Dataset, spec: PartitionSpec, clients: int, seed: int, places: Sequence[npt.NDArray[np.int64]] | None
) -> Tensor:
    """(rows,) each node's client. Each client gets a training node. Raises ConfigError if that is not possible.

    The scheme assigns training nodes; the others follow by the same share of each class, or of all if they have none.
    """
    assert dataset.edges is not None, "it is a graph"
    spec = replace(spec, min_examples=max(1, spec.min_examples))
    if spec.scheme == "community":
        return community_holders(len(dataset.x), dataset.edges, dataset.train_indices, spec, clients, seed)
    others = torch.ones(len(dataset.x), dtype=torch.bool)
    others[dataset.train_indices] = False
    trained = partition(dataset, spec, clients, seed, places)
    rest = partition_test(replace(dataset, test_indices=others.nonzero().flatten()), spec, trained, seed)
    holders = torch.full((len(dataset.x),), -1)  # nodes of a class that nobody trains on belong to no client
    for client, shards in enumerate(zip(trained, rest, strict=True)):
        for shard in shards:
            holders[shard.indices] = client
    if dataset.classes and len(blank := ((holders < 0) & (dataset.y.reshape(len(holders), -1)[:, 0] < 0)).nonzero()):
        like = np.random.default_rng([seed, _UNLABELLED]).choice(dataset.train_indices.numpy(), len(blank))
        holders[blank[:, 0]] = holders[like]
    return holders


def community_holders(n: int, edges: Tensor, train: Tensor, spec: PartitionSpec, clients: int, seed: int) -> Tensor:
    """(n,) each node's client. Communities are assigned whole, the largest first, to the client with the least.

    `train`: the node of each training example. All nodes together count as much as these, of which there may be few.
    """
    weights = torch.full((n,), 1 / n, dtype=torch.float64)
    weights += torch.bincount(train, minlength=n).double() * (1 / len(train))
    holders, loads = torch.empty(n, dtype=torch.int64), [0.0] * clients
    require(clients <= n, f"partition: there are {n} nodes for {clients} clients; use fewer clients")
    for community in communities(n, edges.T.tolist(), clients, seed):
        client = loads.index(min(loads))
        holders[community] = client
        loads[client] += float(weights[community].sum())
    fewest = int(torch.bincount(holders[train], minlength=clients).min())
    sentence = f"partition.min_examples is {spec.min_examples}, but scheme community leaves a client with {fewest}"
    require(fewest >= spec.min_examples, f"{sentence}; use fewer clients, or another scheme")
    return holders


def crossing_notes(dataset: Dataset, spec: PartitionSpec) -> list[str]:
    """A line about the edges between clients, for the user. `dataset` is the result of `settle`."""
    if dataset.edges is None or dataset.groups is None or spec.scheme == "own":
        return []
    share = float(_elsewhere(dataset.edges, dataset.groups).float().mean()) if dataset.edges.numel() else 0.0
    if spec.edges == "own":
        outcome = "and lost to both; --partition.edges sums makes up for it"
    else:
        outcome = "and their sums of features are sent before the first round, which the report does not count"
    return [f"{share:.0%} of the edges are between clients, {outcome}"]
