"""Gives the nodes and relations of links the rows that they have in a run, whatever the source has now."""

from collections.abc import Sequence
from dataclasses import replace

import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.graphs.links import hash_of_nodes, links_of
from p2pfl.data.ids import UNKNOWN, Ids
from p2pfl.data.names import listed, places_of
from p2pfl.data.unused import with_notes
from p2pfl.errors import require

__all__ = ["node_names", "with_known_nodes", "with_known_relations"]


def node_names(dataset: Dataset) -> Sequence[str]:
    """The user's id of each node of a data set of links."""
    store = links_of(dataset)
    assert store is not None, "its examples are links"
    return dataset.ids["node"].names if "node" in dataset.ids else tuple(map(str, range(len(store.x))))


def with_known_nodes(dataset: Dataset, known: Ids | None) -> Dataset:
    """The links between the nodes that a model has vectors for. Any other data set stays as it is.

    A link to another node keeps its row, but is in neither part. Raises ConfigError if a part is left empty.
    """
    store = links_of(dataset)
    if known is None or store is None or store.pairs is None or not store.nodes:
        return dataset
    names = node_names(dataset)
    rows = torch.from_numpy(known.rows_of(names))
    pairs = rows[store.pairs]
    train, test = (each[(pairs[:, each] != UNKNOWN).all(0)] for each in (dataset.train_indices, dataset.test_indices))
    given, tested = (each and each.renumbered(rows) for each in (store.given, store.tested))
    store = replace(store, x=torch.arange(len(known)), nodes=len(known), pairs=pairs, given=given, tested=tested)
    store = replace(store.with_links(train), node_hash=hash_of_nodes(known.names))
    dataset = replace(dataset, train_indices=train, test_indices=test, store=store, ids={**dataset.ids, "node": known})
    unknown = [name for name, row in zip(names, rows.tolist(), strict=True) if row == UNKNOWN]
    if not unknown:
        return dataset
    lacks = f"the model has no vector for the nodes {listed(unknown)} of {dataset.name}"
    require(len(train) > 0 and len(test) > 0, f"{lacks}, which leaves too few links; name the nodes as in the run")
    return with_notes(dataset, f"{lacks}, so their links are left out; a new run can learn them")


def with_known_relations(dataset: Dataset, known: tuple[str, ...], outcome: str) -> Dataset:
    """The links with these classes. One of another relation gets the class -1, and leaves the training part.

    `outcome`: the end of the note that names such relations.
    """
    store, places = links_of(dataset), places_of(dataset.classes, known)
    assert store is not None, "its examples are links"
    unknown = [name for name, place in zip(dataset.classes, places, strict=True) if place < 0]
    y = torch.tensor(places)[dataset.y]
    train = dataset.train_indices[y[dataset.train_indices] >= 0]
    dataset = replace(dataset, y=y, classes=known, train_indices=train, store=store.with_links(train))
    note = f"the model has no output for the relations {listed(unknown)}, so {outcome}"
    return with_notes(dataset, note) if unknown else dataset
