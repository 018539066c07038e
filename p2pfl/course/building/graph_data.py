"""The data of courses whose model takes the edges of one graph: each seat gets the part of it that it knows."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from p2pfl.course.config import Config
from p2pfl.course.model_inputs import stored_ids
from p2pfl.data.classes import are_class_numbers
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.given_edges import GivenEdges, both_ways
from p2pfl.data.graphs.known_ids import with_known_nodes, with_known_relations
from p2pfl.data.graphs.links import links_of
from p2pfl.data.graphs.neighbour_sums import exchanged
from p2pfl.data.graphs.subgraphs import given_edges_of, linked, of_links, of_nodes, with_edges_for, without_held_out
from p2pfl.data.names import places_of
from p2pfl.data.schema import NO_LINK, DataSchema
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.data.unused import with_notes
from p2pfl.data.withheld import matched
from p2pfl.errors import require
from p2pfl.learn.model_building import build_module, task_of
from p2pfl.learn.models.builtin import MODELS
from p2pfl.learn.models.geometric import takes_edge_value, takes_edges, with_channels
from p2pfl.learn.models.graph_networks import GRAPH_NETWORKS
from p2pfl.learn.specs import TrainSpec
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import joined

__all__ = [
    "dealt_graphs",
    "own_graphs",
    "uses_graph",
    "whole_batches",
    "with_agreed_relations",
    "with_edges_for_model",
    "with_stored_nodes",
]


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
    return takes_edges(_own_module(config, dataset))


def _own_module(config: Config[Any], dataset: Dataset) -> nn.Module:
    flat = dataset.edges is not None and dataset.x.dim() == 2
    examples = linked(dataset) if flat else dataset
    kind = kind_of(examples)
    arguments = with_channels(task_of(config.model, examples, config.data).arguments(kind), kind)
    return build_module(config.model, arguments, config.seed)


def with_edges_for_model(config: Config[Any], dataset: Dataset) -> Dataset:
    """A graph with the edges that the model gets, and a note if they are not as given. Other data stay as they are."""
    given, name = given_edges_of(dataset), config.model.name
    if given is None:
        return dataset
    module = None if name in MODELS else _own_module(config, dataset)
    as_given = module is not None and takes_edges(module)
    taken = [each for each in given.values if module is not None and as_given and takes_edge_value(module, each)]
    store = links_of(dataset)
    labels = ["edge_type"] if store is not None and store.tested is None else []
    unused = [each for each in given.values if each not in (*taken, *labels)]
    dataset = with_edges_for(dataset, taken, undirected=not as_given)
    if as_given:
        note = f"your module does not take {joined(unused)}; add it to forward, or list it in data.drop"
        return with_notes(dataset, note) if unused else dataset
    changes = [*_undirected_changes(given), *(f"ignores {each}" for each in unused)]
    mend = "a module of your own that takes edge_index gets the graph as it is"
    return with_notes(dataset, f"model {name!r} {joined(changes, len(changes))}; {mend}") if changes else dataset


def _undirected_changes(given: GivenEdges) -> list[str]:
    """The ways in which these edges differ from those of an undirected graph. No counts, so sites share one note."""
    apart = given.index[:, given.index[0] != given.index[1]]
    different = len(torch.unique(apart[0] * (int(apart.max()) + 1) + apart[1])) if apart.numel() else 0
    changes = {
        "uses each edge in both directions": different < both_ways(apart).shape[1],
        "drops the given loops": apart.shape[1] < given.index.shape[1],
        "merges repeated edges": different < apart.shape[1],
    }
    return [change for change, applies in changes.items() if applies]


def with_stored_nodes(dataset: Dataset, run_folder: str) -> Dataset:
    """Triples whose nodes keep the rows that a run has given them. Other data stay as they are. Raises ConfigError."""
    if not run_folder or "node" not in dataset.ids:
        return dataset
    return with_known_nodes(dataset, stored_ids(Path(run_folder)).get("node"))


def with_agreed_relations(dataset: Dataset, kind: DataSchema) -> Dataset:
    """A site's links without those of relations that the course lacks. Other data stay as they are. Raises ConfigError.

    Knowledge graphs usually have relations that are too rare for any site to name.
    """
    store = links_of(dataset)
    if store is None or not dataset.conversions.class_values or store.node_hash != kind.node_hash:
        return dataset
    places = places_of(dataset.classes, matched(kind, dataset)[0].classes)
    known = tuple(name for name, place in zip(dataset.classes, places, strict=True) if place >= 0)
    if known == dataset.classes or not {*known} - {NO_LINK}:  # without any in common, the site is refused
        return dataset
    mend = "they are new, or too rare to be named (see min_rows); a new run learns them if data.labels lists all"
    dataset = with_known_relations(dataset, known, f"their links are left out: {mend}")
    dataset = replace(dataset, test_indices=dataset.test_indices[dataset.test.labels >= 0])
    require(
        len(dataset.train) > 1 and len(dataset.test) > 0,
        f"too few links of {dataset.name} are left: {dataset.notes[-1]}",
    )
    return dataset


def _with_id_note(dataset: Dataset) -> Dataset:
    """Links, with a note if their ids are not the model's rows. The relations must be those of all sites."""
    if links_of(dataset) is None or not dataset.conversions.class_values:
        return dataset
    relations = [name for name in dataset.classes if name != NO_LINK]
    named = {"nodes": dataset.ids["node"].names} if "node" in dataset.ids else {}
    named |= {} if relations == ["link"] else {"relations": tuple(relations)}
    others = [kind for kind, names in named.items() if not are_class_numbers(names)]
    note = f"the {joined(others)} are not numbered from 0 without gaps, so the model has them in sorted order"
    return with_notes(dataset, f"{note}; the trained module lists them in `ids`") if others else dataset


def dealt_graphs(
    config: Config[Any], dataset: Dataset, seats: Sequence[int], places: Sequence[npt.NDArray[np.int64]] | None
) -> tuple[Dataset, dict[int, Dataset]]:
    """The whole graph, and the part of each seat. `places`: see `partition`."""
    if dataset.edges is None:
        dataset = _with_id_note(dataset)
        parts = of_links(dataset, config.partition, len(seats), config.seed, places)
    else:
        dataset, parts = of_nodes(dataset, config.partition, len(seats), config.seed, places)
    return dataset, _for_training(config, dict(zip(seats, parts, strict=True)), complete=True)


def own_graphs(
    config: Config[Any], datasets: Mapping[int, Dataset], holders: Sequence[int], *, complete: bool
) -> dict[int, Dataset]:
    """The graphs in the seats' own files. Unless those of all holders are here, FedGCN's sums are still to come."""
    found = {seat: _with_id_note(each) if each.edges is None else linked(each) for seat, each in datasets.items()}
    few = (
        f"partition.edges is {config.partition.edges}, whose masked sums need {FEWEST_MASKED} sites, but {len(holders)}"
    )
    require(config.partition.edges == "own" or len(holders) >= FEWEST_MASKED, f"{few} train; raise topology.n")
    for seat, dataset in found.items():
        store, whose = _store(dataset), f"the graph of seat {seat}"
        numbered = not store.nodes or (store.listed and store.pairs is not None)
        mend = "give them features, or list the nodes of all sites in a file nodes.txt beside the triples"
        require(numbered, f"{whose} has nodes without features, which sites would number differently; {mend}")
        first = _store(next(iter(found.values())))
        differ = f"{whose} has {', '.join(map(str, store.fields))}, unlike other sites' graphs; give all the same"
        require(store.fields == first.fields, differ)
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
