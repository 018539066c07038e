"""Divides a graph among clients, for models that take edges. Each client gets a data set of what it knows."""

from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Border, Dataset
from p2pfl.data.given_edges import GivenEdges
from p2pfl.data.graphs.linked import community_holders, holders_of_nodes
from p2pfl.data.graphs.links import drawn_for, links_of
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.specs import PartitionSpec
from p2pfl.data.stores.linked import LinkedStore, both_ways
from p2pfl.errors import require

__all__ = ["given_edges_of", "linked", "of_links", "of_nodes", "with_edges_for", "without_held_out"]

Places = Sequence[npt.NDArray[np.int64]] | None

_STREAM = 13


def given_edges_of(dataset: Dataset) -> GivenEdges | None:
    """The edges of nodes or links as their source gives them; None for a plain list of edges, and for other data."""
    store = links_of(dataset)
    return dataset.given_edges if store is None else store.given


def with_edges_for(dataset: Dataset, names: Collection[str], *, undirected: bool) -> Dataset:
    """The graph for a model that takes only these values of edges, or only an undirected graph."""
    given, store = given_edges_of(dataset), links_of(dataset)
    if given is None:
        return dataset
    given = given.for_model(names, undirected=undirected)
    if store is None:
        return replace(dataset, given_edges=None if undirected else given)
    tested = store.tested and store.tested.for_model(names, undirected=undirected)
    return replace(dataset, store=store.with_edges(given, tested))


def linked(dataset: Dataset) -> Dataset:
    """A table of nodes with `edges`, as examples of a linked store."""
    assert dataset.edges is not None, "it is a graph"
    sentence = f"{dataset.name} has nodes of shape {dataset.input_shape}, but graph networks take vectors; flatten them"
    require(dataset.x.dim() == 2, sentence)
    rows, edge_index = torch.arange(len(dataset.x)), both_ways(dataset.edges)
    store = LinkedStore(dataset.x.float(), edge_index, border=dataset.border)
    if dataset.given_edges is not None:
        store = store.with_edges(dataset.given_edges)
    if not store.x.shape[1]:
        store = replace(store, x=rows, nodes=len(rows))
    return replace(dataset, x=rows, store=store, edges=None, border=None, given_edges=None, on_disk=False)


def of_nodes(
    dataset: Dataset, spec: PartitionSpec, clients: int, seed: int, places: Places
) -> tuple[Dataset, list[Dataset]]:
    """The whole graph, and the subgraph of each client.

    `places`: see `partition`. Raises ConfigError for a partition that does not fit the data.
    """
    assert dataset.edges is not None, "it is a graph"
    edges, holders = dataset.edges, holders_of_nodes(dataset, spec, clients, seed, places)
    rng, common = np.random.default_rng([seed, _STREAM]), torch.zeros(len(holders), dtype=torch.bool)
    common[torch.tensor(rng.permutation(len(holders))[: round(spec.overlap * len(holders))])] = True
    among = rng.permutation(np.flatnonzero(common[edges].all(0)))
    lost = np.array_split(among[: round(spec.drop_edges * len(among))], clients)
    whole, parts, kept = linked(dataset), [], torch.zeros(edges.shape[1], dtype=torch.bool)
    for client in range(clients):
        held, known = common | (holders == client), torch.ones_like(kept)
        known[torch.tensor(lost[client])] = False
        parts.append(_subgraph(whole, held, edges[:, known], edges[:, ~known]))
        kept |= held[edges].all(0)
    share = 1 - float(kept.float().mean()) if len(kept) else 0.0
    outcome = "and lost to both" if spec.edges == "own" else "and count by sums, which each host computes by itself"
    return replace(whole, notes=(*whole.notes, f"{share:.0%} of the edges are between clients, {outcome}")), parts


def _subgraph(whole: Dataset, held: Tensor, known: Tensor, lost: Tensor) -> Dataset:
    """The nodes for which `held` is true, numbered anew. Their former numbers are their ids.

    `known`, `lost`: (2, links) the links that the client knows, and the others, with the lower node first.
    """
    assert isinstance(whole.store, LinkedStore)
    edge_index = both_ways(known)
    ids, places, ends = held.nonzero()[:, 0], held.cumsum(0) - 1, held[edge_index]
    leaving = edge_index[:, ends[0] & ~ends[1]]
    border = Border(ids, places[leaving[0]], leaving[1])
    store = replace(whole.store, x=whole.store.x[ids], edge_index=places[edge_index[:, ends.all(0)]], border=border)
    if (given := whole.store.given) is not None:
        keys = given.index.amin(0) * len(held) + given.index.amax(0)
        given = given.take(~torch.isin(keys, lost[0] * len(held) + lost[1]))
        store = store.with_edges(given.renumbered(places.where(held, -1)))
    train, test = (places[rows[held[rows]]] for rows in (whole.train_indices, whole.test_indices))
    return replace(
        whole, x=places[ids], y=whole.y[ids], train_indices=train, test_indices=test, groups=None, store=store
    )


def of_links(dataset: Dataset, spec: PartitionSpec, clients: int, seed: int, places: Places) -> list[Dataset]:
    """The links of each client. All clients know all nodes, and a drawn non-link goes with its link."""
    store = links_of(dataset)
    assert store is not None and store.pairs is not None, "its examples are links"
    links = len(dataset.y) // (1 + store.negatives)
    train, test = (rows[rows < links] for rows in (dataset.train_indices, dataset.test_indices))
    real = replace(dataset, train_indices=train, test_indices=test)
    if spec.scheme == "community":  # a link goes to the client of its head
        heads = store.pairs[0]
        holders = community_holders(len(store.x), store.pairs[:, train], heads[train], spec, clients, seed)
        real, spec = replace(real, groups=holders[heads]), replace(spec, scheme="natural")
    if places is not None:  # the function has dealt the non-links too
        places = [each[each < len(train)] for each in places]
    trained = partition(real, spec, clients, seed, places)
    parts = []
    for own, tested in zip(trained, partition_test(real, spec, trained, seed), strict=True):
        rows = drawn_for(dataset, own.indices), drawn_for(dataset, tested.indices)
        known = store.with_links(own.indices)
        parts.append(replace(dataset, train_indices=rows[0], test_indices=rows[1], store=known))
    return parts


def without_held_out(dataset: Dataset, spec: PartitionSpec, seed: int) -> Dataset:
    """A client's links, of which those that it holds out carry no messages. Any other data set stays as it is."""
    store = links_of(dataset)
    if store is None or store.pairs is None or not spec.holdout:
        return dataset
    rows = dataset.train.split(spec.holdout, seed, by_class=spec.consistent)[0].indices
    rows = rows[rows < len(dataset.y) // (1 + store.negatives)]
    require(len(rows) > 0, f"partition.holdout is {spec.holdout}, which leaves a client without links; lower it")
    return replace(dataset, store=store.with_links(rows))
