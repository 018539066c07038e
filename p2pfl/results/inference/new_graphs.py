"""Fits a new graph to a trained model, and names its links as the user does."""

from dataclasses import replace

import torch
from torch import Tensor

from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.graphs.known_ids import node_names, with_known_nodes, with_known_relations
from p2pfl.data.graphs.links import hash_of_nodes, links_of
from p2pfl.data.graphs.subgraphs import with_edges_for
from p2pfl.data.ids import Ids
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import require
from p2pfl.learn.models.builtin import MODELS

__all__ = ["as_in_graph_run", "asked_links", "node_column"]


def as_in_graph_run(dataset: Dataset, trained: TrainedModel) -> Dataset:
    """A graph whose edges, nodes and relations mean what they did in the run. Raises ConfigError."""
    kind = trained.kind
    taken = [each.name for each in kind.fields]
    dataset = with_edges_for(dataset, taken, undirected=trained.config.model.name in MODELS)
    if links_of(dataset) is None or kind.task != "links":
        return dataset
    if (known := _known_nodes(trained)) is not None:
        dataset = with_known_nodes(dataset, known)
        store = links_of(dataset)
        dataset = replace(dataset, store=store and replace(store, node_hash=kind.node_hash))
    nameless = f"{dataset.name} has other nodes than the run, and {trained.folder} lacks their names"
    is_same = kind_of(dataset).node_hash == kind.node_hash
    require(is_same or not kind.node_hash, f"{nameless}, since its host had no data; use the run folder of a site")
    return with_known_relations(dataset, kind.classes, "their links carry no messages, and get no score")


def _known_nodes(trained: TrainedModel) -> Ids | None:
    """The nodes that have vectors. None if they have features, or if this host had no data and so lacks their names."""
    kind = trained.kind
    if "node" in trained.inputs.ids or kind.fields[0].holds != "codes":
        return trained.inputs.ids.get("node")
    numbers = Ids(tuple(map(str, range(kind.shape[0]))))
    return numbers if kind.node_hash in ("", hash_of_nodes(numbers.names)) else None


def node_column(shard: Shard) -> dict[str, list[int]]:
    """The column with the `common_ids` of these nodes, if they have some."""
    store = shard.dataset.store
    if not isinstance(store, LinkedStore) or store.border is None:
        return {}
    return {"node": store.border.ids[shard.indices].tolist()}


def asked_links(dataset: Dataset) -> tuple[Tensor, dict[str, list[str]]]:
    """The rows of the test links in the order of their source, and the columns with the ids of their ends."""
    store, names = links_of(dataset), node_names(dataset)
    assert store is not None and store.pairs is not None, "its examples are links"
    places = torch.arange(len(dataset.y))
    if store.lines is not None:  # drawn non-links stay at the end
        places[: len(store.lines)] = store.lines
    rows = dataset.test_indices[places[dataset.test_indices].argsort()]
    heads, tails = store.pairs[:, rows].tolist()
    return rows, {"head": [names[node] for node in heads], "tail": [names[node] for node in tails]}
