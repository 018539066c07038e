"""The data of courses whose model takes the edges of one graph: each seat gets the part of it that it knows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.app.course.config import Config
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.graphs.links import links_of
from p2pfl.data.graphs.neighbour_sums import exchanged
from p2pfl.data.graphs.subgraphs import linked, of_links, of_nodes, without_held_out
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import require
from p2pfl.learn.model import build_module, task_of
from p2pfl.learn.models.builtin import MODELS
from p2pfl.learn.models.geometric import takes_edges, with_channels
from p2pfl.learn.models.graph_networks import GRAPH_NETWORKS
from p2pfl.learn.specs import TrainSpec
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["dealt_graphs", "own_graphs", "uses_graph", "whole_batches"]


def uses_graph(config: Config[Any], dataset: Dataset) -> bool:
    """Whether the examples are nodes or links, and the model takes edges. Raises ConfigError for unfit settings."""
    name, spec, are_links = config.model.name, config.partition, links_of(dataset) is not None
    uses = (are_links or dataset.edges is not None) and _takes_edges(config, dataset)
    mend = f"choose one of {', '.join(GRAPH_NETWORKS)}"
    blind = not uses and (are_links or (dataset.edges is not None and dataset.input_shape == (0,)))
    require(not blind, f"model.name is {name!r}, which takes no edges, but {dataset.name} has nothing else; {mend}")
    edgeless = name in GRAPH_NETWORKS and not uses and dataset.store is None
    require(not edgeless, f"model.name is {name!r}, but {dataset.name} has no edges; choose another, such as mlp")
    drawn = any(each.neighbours for each in config.shape.trains.different)
    require(uses or not drawn, "train.neighbours needs one graph, and a model that takes edges; leave it out")
    sentence = "partition.overlap needs the nodes of one graph, and a model that takes edges; leave it out"
    require(not spec.overlap or (uses and not are_links), sentence)
    if uses:
        require(not config.data.augment, "data.augment does not work with models that take edges; leave it out")
        shifted = spec.shift != "none" or spec.concepts > 1
        require(not shifted, "partition.shift and concepts do not work with models that take edges; leave them out")
        require(spec.scheme != "bootstrap", "partition.scheme is bootstrap, which does not work with graphs; use iid")
    if spec.edges != "own" and (uses or spec.edges == "neighbours" or spec.scheme == "own"):
        given = f"partition.edges is {spec.edges}, which"
        featured = dataset.edges is not None and dataset.input_shape != (0,)
        require(featured, f"{given} needs nodes with features as examples; leave it out")
        require(name == "gcn", f"{given} computes the first layer of gcn; set model.name to gcn, or leave it out")
        require(not drawn, f"{given} uses all neighbours; leave out train.neighbours")
    return uses


def _takes_edges(config: Config[Any], dataset: Dataset) -> bool:
    if config.model.name in MODELS:
        return config.model.name in GRAPH_NETWORKS
    flat = dataset.edges is not None and dataset.x.dim() == 2
    examples = linked(dataset) if flat else dataset
    kind = kind_of(examples)
    arguments = with_channels(task_of(config.model, examples, config.data).arguments(kind), kind)
    return takes_edges(build_module(config.model, arguments, config.seed))


def dealt_graphs(
    config: Config[Any], dataset: Dataset, seats: Sequence[int], places: Sequence[npt.NDArray[np.int64]] | None
) -> tuple[Dataset, dict[int, Dataset]]:
    """The whole graph, and the part of each seat. `places`: see `partition`."""
    if dataset.edges is None:
        parts = of_links(dataset, config.partition, len(seats), config.seed, places)
    else:
        dataset, parts = of_nodes(dataset, config.partition, len(seats), config.seed, places)
    return dataset, _for_training(config, dict(zip(seats, parts, strict=True)), complete=True)


def own_graphs(
    config: Config[Any], datasets: Mapping[int, Dataset], holders: Sequence[int], *, complete: bool
) -> dict[int, Dataset]:
    """The graphs in the seats' own files. Unless those of all holders are here, FedGCN's sums are still to come."""
    found = {seat: each if each.edges is None else linked(each) for seat, each in datasets.items()}
    few = (
        f"partition.edges is {config.partition.edges}, whose masked sums need {FEWEST_MASKED} sites, but {len(holders)}"
    )
    require(config.partition.edges == "own" or len(holders) >= FEWEST_MASKED, f"{few} train; raise topology.n")
    for seat, dataset in found.items():
        store, whose = _store(dataset), f"the graph of seat {seat}"
        numbered = not store.nodes or (store.listed and store.pairs is not None)
        mend = "give them features, or list the nodes of all sites in a file nodes.txt beside the triples"
        require(numbered, f"{whose} has nodes without features, which sites would number differently; {mend}")
        placed = config.partition.edges == "own" or seat not in holders or store.border is not None
        sentence = f"partition.edges is {config.partition.edges}, but {whose} has no array common_ids"
        require(placed, f"{sentence}; add the ids by which all sites know these nodes")
    return found | _for_training(config, {seat: found[seat] for seat in found if seat in holders}, complete=complete)


def _for_training(config: Config[Any], parts: Mapping[int, Dataset], *, complete: bool) -> dict[int, Dataset]:
    spec, trains = config.partition, config.shape.trains
    stores = [_store(without_held_out(part, spec, config.seed)) for part in parts.values()]
    if spec.edges != "own" and complete:
        stores = exchanged(stores, neighbours=spec.edges == "neighbours")
    return {
        seat: replace(part, store=replace(store, neighbours=trains[seat].neighbours))
        for (seat, part), store in zip(parts.items(), stores, strict=True)
    }


def _store(dataset: Dataset) -> LinkedStore:
    require(isinstance(dataset.store, LinkedStore), f"{dataset.name} has no edges, unlike other sites' data; add them")
    assert isinstance(dataset.store, LinkedStore)
    return dataset.store


def whole_batches(train: TrainSpec, shard: Shard | None) -> TrainSpec:
    """The training settings of a shard. Without `train.neighbours`, a batch of nodes has all of them."""
    store = None if shard is None else shard.dataset.store
    if shard is None or not isinstance(store, LinkedStore) or store.pairs is not None or store.neighbours:
        return train
    return replace(train, batch_size=max(1, len(shard)))
