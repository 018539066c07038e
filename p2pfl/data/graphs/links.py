"""Examples that are the links of a graph: a model predicts their relation, or whether there is a link at all."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.conversions import Conversions
from p2pfl.data.dataset import Dataset
from p2pfl.data.given_edges import GivenEdges, both_ways
from p2pfl.data.graphs.edges import EDGE_MASKS, read_edges, read_ends, read_given_edges, read_masks
from p2pfl.data.held_out import RowUnits
from p2pfl.data.ids import Ids
from p2pfl.data.limits import SizeLimit
from p2pfl.data.names import in_order
from p2pfl.data.schema import EDGE_VALUES, NO_LINK
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.data.unused import file_notes, with_notes
from p2pfl.errors import ConfigError, require
from p2pfl.text import joined

__all__ = [
    "as_links", "drawn_for", "equal_links", "hash_of_nodes", "is_triples", "labelled_links", "links_of",
    "links_of_edges", "of_edges", "read_triples", "store_of_links", "with_negatives",
]  # fmt: skip

_STREAM, _DRAWS = 11, 200
_FILES = ("train.txt", "test.txt", "nodes.txt")
_VECTOR_BYTES = 4  # of a node, at the least


def is_triples(folder: Path) -> bool:
    """Whether a folder has the files of a knowledge graph."""
    return (folder / "train.txt").is_file() and not any(each.is_dir() for each in folder.iterdir())  # as of images


def read_triples(folder: Path, spec: DataSpec) -> Dataset:
    """The links in train.txt and, if it exists, test.txt. Raises ConfigError if they cannot be read.

    A line is `head relation tail`. In files that begin with their number of lines, it is `head tail relation`. The file
    nodes.txt may list all nodes, one in each line.
    """
    sentence = f"{folder} has triples, but data.task is {spec.task!r}; set it to 'links'"
    require(spec.task == "links", sentence)
    parts = [_triples(path) for name in ("train", "test") if (path := folder / f"{name}.txt").is_file()]
    triples, listed = np.concatenate(parts), folder / "nodes.txt"
    ends = triples[:, [0, 2]].T
    names = np.unique([line.strip() for line in _lines(listed) if line.strip()] if listed.is_file() else ends)
    if isinstance(spec, SiteSpec) and spec.only_tested:  # a trained model names the nodes that it does not know
        names = np.union1d(names, ends)
    if len(strays := np.setdiff1d(ends, names)):
        raise ConfigError(f"{listed} lacks the node {str(strays[0])!r}; list all nodes there")
    pairs = torch.from_numpy(np.searchsorted(names, ends))
    store = store_of_links(len(names), pairs, None, listed=listed.is_file())
    dataset = labelled_links(folder.name, store, triples[:, 1], len(parts[0]))
    notes = file_notes(folder, (folder / name for name in _FILES), f"only {joined(_FILES)} are read")
    return with_notes(dataset if "ids-by-place" in spec.reading else _by_ids(dataset, names.tolist()), *notes)


def _by_ids(dataset: Dataset, names: Sequence[str]) -> Dataset:
    """Triples whose nodes and relations are sorted as numbers if they are numbers. `names`: the present order.

    Each part is sorted too, so that the order of the lines changes neither splits nor draws.
    """
    store, nodes, relations = links_of(dataset), Ids(tuple(in_order(names))), Ids(tuple(in_order(dataset.classes)))
    assert store is not None and store.pairs is not None
    pairs, y = nodes.rows_of(names)[store.pairs.numpy()], relations.rows_of(dataset.classes)[dataset.y.numpy()]
    lines = np.lexsort((y, pairs[1], pairs[0], np.arange(len(y)) >= len(dataset.train_indices)))
    ends, types = torch.from_numpy(pairs[:, lines]), torch.from_numpy(y[lines])
    given = GivenEdges(ends, {"edge_type": types}, torch.arange(len(y)))
    store = replace(store, pairs=ends, given=given, lines=torch.from_numpy(lines), node_hash=hash_of_nodes(nodes.names))
    dataset = replace(dataset, y=types, classes=relations.names, store=store, ids={"node": nodes})
    return replace(dataset, conversions=Conversions(class_values=True))


def hash_of_nodes(names: Sequence[str]) -> str:
    """See `DataSchema.node_hash`."""
    return hashlib.sha256("\n".join(names).encode()).hexdigest()[:32]


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); save it as text in UTF-8") from error


def _triples(path: Path) -> npt.NDArray[np.str_]:
    """(links, 3) the names of head, relation and tail."""
    lines, found = _lines(path), []
    counted = bool(lines) and lines[0].strip().isdecimal()
    for number, line in enumerate(lines[counted:], 1 + counted):
        if words := [word.strip() for word in line.strip().split("\t" if "\t" in line.strip() else None)]:
            require(len(words) == 3, f"{path}, line {number} has {len(words)} names; write head, relation and tail")
            found.append(words)
    require(bool(found), f"{path} has no triples; write one in each line")
    longest = max(len(word) for words in found for word in words)
    SizeLimit.of(path).require(12 * longest * len(found), f"has a name of {longest:,} characters", "shorten it")
    return np.array(found)[:, [0, 2, 1] if counted else [0, 1, 2]]


def of_edges(path: Path, members: Mapping[str, Any], x: Tensor | None, further: Collection[str] = ()) -> Dataset:
    """The links in the array `edges`, with their relations in `edge_type`. Without these, links have no direction.

    `x`: the features of the nodes, if they have some. `further`: see `given_names`.
    """
    require("edges" in members, f"data.task is links, but {path} has no array 'edges'; save them as (2, links)")
    require("common_ids" not in members, f"data.task is links, but {path} has common_ids; name nodes by their rows")
    edges, relations = members["edges"], members.get("edge_type")
    count = np.asarray(members.get("num_nodes", read_ends(path, edges).max(initial=0) + 1))
    require(count.ndim == 0 and count.dtype.kind in "iu", f"{path}: num_nodes is no integer; leave it out")
    nodes = int(count) if x is None else len(x)
    if path.is_file():
        SizeLimit.of(path).require(_VECTOR_BYTES * nodes, f"has {nodes:,} nodes", "number them without gaps")
    pairs = read_edges(path, edges, nodes)
    require(pairs.size > 0, f"data.task is links, but {path} has no edges between two nodes; give it some")
    masks = {name: members[name] for name in EDGE_MASKS if name in further}
    is_each_an_example = relations is not None or bool(masks)
    if is_each_an_example:
        pairs = read_ends(path, edges)
    if relations is None:
        relations = np.full(pairs.shape[1], "link")
    else:
        sentence = f"{path}: edge_type has the shape {relations.shape}; it needs one relation for each of the edges"
        require(relations.shape == pairs.shape[1:], sentence)
    ends, given = torch.from_numpy(pairs), None
    if "edge_index" in further:
        arrays = {name: members[name] for name in ("edge_index", *EDGE_VALUES) if name in further}
        if "edge_type" in arrays:  # the relations may be names
            arrays["edge_type"] = np.unique(relations, return_inverse=True)[1]
        given = read_given_edges(path, arrays, nodes)
        if is_each_an_example:
            given = replace(given, links=torch.arange(len(relations)))
        else:  # a link that is given in one direction keeps it
            ends = ends.where(_places(ends, given.index) >= 0, ends.flip(0))
            given = links_of_edges(given, ends)
    store = replace(store_of_links(nodes, ends, x, listed=x is not None or "num_nodes" in members), given=given)
    dataset = labelled_links(path.stem, store, relations, len(relations))
    if further:
        dataset = replace(dataset, conversions=Conversions(class_values=True))
    return _with_masks(path, dataset, masks) if masks else dataset


def _with_masks(path: Path, dataset: Dataset, masks: Mapping[str, Any]) -> Dataset:
    train, test = map(torch.from_numpy, read_masks(path, masks, len(dataset.y), (EDGE_MASKS[0], EDGE_MASKS[2])))
    dataset = replace(dataset, train_indices=train, test_indices=test)
    idle = len(dataset.y) - len(train) - len(test)
    note = f"{idle:,} of the links are neither for training nor for testing, and carry no messages"
    return with_notes(dataset, note) if idle else dataset


def links_of_edges(given: GivenEdges, pairs: Tensor) -> GivenEdges:
    """The edges, each with the example in `pairs` that has the same ends, or else has them the other way round."""
    same, opposite = _places(given.index, pairs), _places(given.index.flip(0), pairs)
    return replace(given, links=same.where(same >= 0, opposite))


def _places(wanted: Tensor, pairs: Tensor) -> Tensor:
    """(wanted,) the first place of each among `pairs`, or -1. Both have the shape (2, count)."""
    both = torch.cat([pairs, wanted], 1).numpy()
    _, firsts, numbers = np.unique(both[0] * (both.max(initial=0) + 1) + both[1], True, True)
    places = torch.from_numpy(firsts[numbers[pairs.shape[1] :]])
    return places.where(places < pairs.shape[1], -1)


def store_of_links(nodes: int, pairs: Tensor, x: Tensor | None, *, listed: bool) -> LinkedStore:
    """A store of these examples, without edges yet. `x`: the features of the nodes, if they have some."""
    store = LinkedStore(torch.arange(nodes), pairs[:, :0], pairs=pairs, nodes=nodes, listed=listed)
    return store if x is None else replace(store, x=x.flatten(1), nodes=0)


def labelled_links(name: str, store: LinkedStore, relations: npt.NDArray[Any], size: int) -> Dataset:
    """The data set of a store's links. The first `size` are for training."""
    names, y = np.unique(relations, return_inverse=True)
    rows = torch.arange(len(y))
    classes = tuple(map(str, names))
    return Dataset(name, rows, torch.from_numpy(y), classes, rows[:size], rows[size:], store=store, task="links")


def as_links(dataset: Dataset) -> Dataset:
    """A data set whose examples are links: this one, or the edges of its nodes. Raises ConfigError for any other."""
    if links_of(dataset) is not None:
        return dataset
    if dataset.edges is None:
        raise ConfigError(f"data.task is links, but {dataset.name} is no graph; give triples, or an array edges")
    return of_edges(Path(dataset.name), {"edges": dataset.edges.numpy()}, dataset.x)


def links_of(dataset: Dataset) -> LinkedStore | None:
    """The store of a data set whose examples are links; None for any other."""
    store = dataset.store
    return store if isinstance(store, LinkedStore) and store.pairs is not None else None


def equal_links(dataset: Dataset) -> RowUnits | None:
    """The links by their two nodes, in either direction; None unless some, but not all, have the same two."""
    if (store := links_of(dataset)) is None or store.pairs is None:
        return None
    keys = store.pairs.amin(0) * len(store.x) + store.pairs.amax(0)
    return RowUnits("links", keys.numpy()) if 1 < len(torch.unique(keys)) < len(keys) else None


def with_negatives(dataset: Dataset, count: int, seed: int) -> Dataset:
    """The links, each followed in both parts by `count` drawn pairs of its head and a node that it has no link to.

    The training links carry messages. Raises ConfigError if there is nothing to predict, or no such pairs.
    """
    store = links_of(dataset)
    assert store is not None and store.pairs is not None
    pairs, links = store.pairs, len(dataset.y)
    store = store.with_links(dataset.train_indices)
    needless = f"data.negatives is {count}, but the training links of {dataset.name} come with non-links; leave it out"
    require(not count or store.complete_from != 0, needless)
    if not count:
        sentence = f"data.negatives is 0, but all training links of {dataset.name} are of one kind; set it to 1 or more"
        require(len(dataset.classes) > 1 and not store.complete_from, sentence)
        return replace(dataset, store=store)
    drawn = _non_links(pairs, len(store.x), count, np.random.default_rng([seed, _STREAM]))
    added = (NO_LINK,) if store.complete_from is None else ()
    y = torch.cat([dataset.y + len(added), dataset.y.new_zeros(links * count)])
    store = replace(store, pairs=torch.cat([pairs, drawn], 1), negatives=count)
    dataset = replace(dataset, x=torch.arange(len(y)), y=y, classes=(*added, *dataset.classes), store=store)
    train, test = (drawn_for(dataset, rows) for rows in (dataset.train_indices, dataset.test_indices))
    return replace(
        dataset, train_indices=train, test_indices=test, row_units=dataset.row_units and equal_links(dataset)
    )


def drawn_for(dataset: Dataset, rows: Tensor) -> Tensor:
    """The rows of some links, and those of the non-links that were drawn for them."""
    store = links_of(dataset)
    assert store is not None and store.pairs is not None
    count = store.negatives
    links = len(dataset.y) // (1 + count)
    lacking = rows if store.complete_from is None else rows[rows < store.complete_from]
    drawn = (links + count * lacking[:, None] + torch.arange(count)).flatten()
    return torch.cat([rows, drawn[(store.pairs[:, drawn] >= 0).all(0)]])  # see `with_known_nodes`


def _non_links(pairs: Tensor, nodes: int, count: int, rng: np.random.Generator) -> Tensor:
    """(2, links * count) pairs without a link in either direction. A head that is linked to nearly all is replaced."""
    taken = (both_ways(pairs) * torch.tensor([[nodes], [1]])).sum(0).numpy()
    heads = pairs[0].repeat_interleave(count).numpy()
    tails, left = heads.copy(), np.arange(len(heads))
    for draw in range(_DRAWS):
        if draw > _DRAWS // 10:
            heads[left] = rng.integers(nodes, size=len(left))
        tails[left] = rng.integers(nodes, size=len(left))
        left = left[(heads[left] == tails[left]) | np.isin(heads[left] * nodes + tails[left], taken)]
        if not len(left):
            return torch.from_numpy(np.stack([heads, tails]))
    raise ConfigError(f"data.negatives is {count}, but nearly all pairs of nodes have a link; set it to 0")
