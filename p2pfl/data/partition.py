"""Divides a data set into the shards of clients, by a scheme of dealing.py or by `bootstrap`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import overload

import numpy as np
import torch

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.dealing import Integers, Parts, RowKeys, deal_rows, largest_remainder
from p2pfl.data.persons import first_rows, whole_persons
from p2pfl.data.shift import Shift, shift_of_seat
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError, require

__all__ = ["Shards", "partition", "partition_test"]


_TEST_STREAM = 5  # a random stream that no other module uses
_BOOTSTRAP = 0x626F6F74  # separates these draws from others with the same seed
_DRAWN, _KEPT = 1 << 11, 1 << 21  # examples that a bootstrap draws at once, and examples that it caches: 16 MB


@dataclass(eq=False, repr=False)
class Shards(Sequence[Shard]):
    """The shards of all clients, in the order of seats.

    Each is created when it is asked for; until then only rows exist.
    """

    _dataset: Dataset
    _clients: int
    _rows: Callable[[int], Integers]  # of a client
    shift: Callable[[int], Shift | None]  # of a client

    @overload
    def __getitem__(self, client: int) -> Shard: ...

    @overload
    def __getitem__(self, client: slice) -> list[Shard]: ...

    def __getitem__(self, client: int | slice) -> Shard | list[Shard]:
        if isinstance(client, slice):
            return [self[each] for each in range(self._clients)[client]]
        client = range(self._clients)[client]
        return Shard(self._dataset, torch.from_numpy(self._rows(client)), self.shift(client))

    def __len__(self) -> int:
        return self._clients

    def __repr__(self) -> str:
        return f"<{self._clients} Shards of {self._dataset.name}>"


def partition(
    dataset: Dataset, spec: PartitionSpec, clients: int, seed: int, places: Sequence[Integers] | None = None
) -> Shards:
    """One shard for each client, in the order of seats.

    `places`: the places among the training rows that each client gets, if a function of the user has chosen them.
    Otherwise see `deal_rows`. Raises ConfigError if the scheme is not possible with these data.
    """
    rows = dataset.train_indices.numpy()
    if spec.shift != "none" or spec.concepts > 1:
        dataset.require_plain("partition.shift" if spec.shift != "none" else "partition.concepts")
    moved = spec.shift == "rotation" and dataset.task in ("segmentation", "masks")
    require(not moved, "partition.shift is rotation, which would leave the labels of the pixels behind; choose another")
    shift = partial(shift_of_seat, spec, seed=seed, shape=dataset.input_shape, classes=dataset.row_classes)
    shift(0, clients)  # raises errors of the settings now
    if spec.scheme == "bootstrap":
        return Shards(dataset, clients, _bootstrap(rows, spec, seed), partial(shift, seats=clients))
    if places is None:
        others = (dataset.groups, dataset.persons, dataset.scaffolds)
        keys = RowKeys(_labels(dataset, spec)[rows], *(None if ids is None else ids.numpy()[rows] for ids in others))
        places = deal_rows(dataset.name, keys, spec, clients, seed)
        clients = len(places)
    elif dataset.persons is not None:
        whole = sum(Shard(dataset, torch.from_numpy(rows[place])).units for place in places)
        apart = f"partition.scheme {spec.scheme!r} gives rows of one person to several clients"
        together = whole == Shard(dataset, torch.from_numpy(rows[np.concatenate(places)])).units
        require(together, f"{apart}; set data.group to the column of data.person, and divide by groups")
    dealt = _sliced(rows[np.concatenate(places)], [len(place) for place in places])
    return Shards(dataset, clients, dealt, partial(shift, seats=clients))


def partition_test(dataset: Dataset, spec: PartitionSpec, shards: Shards, seed: int) -> Shards:
    """The test part as shards for the clients that have `shards` of the training part, with their shifts.

    A client gets the same share of each class (with `natural`, of each natural id) in both parts, up to one example
    or person. Rows of classes that nobody trains on go to no client. If no test row has the id of a client, they are
    dealt by class. With `bootstrap`, each client draws its own.
    """
    if spec.scheme == "bootstrap":
        return Shards(dataset, len(shards), _bootstrap(dataset.test_indices.numpy(), spec, seed), shards.shift)
    labels, groups = _labels(dataset, spec), dataset.groups
    by_id = spec.scheme == "natural" or spec.by == "group"
    if by_id and groups is not None and torch.isin(groups[dataset.test_indices], groups[dataset.train_indices]).any():
        labels = groups.numpy()
    test, rng = dataset.test_indices.numpy(), np.random.default_rng([seed, _TEST_STREAM])
    trained = [labels[shard.indices.numpy()] for shard in shards]
    names = np.unique(np.concatenate(trained))
    counts = np.stack([np.bincount(np.searchsorted(names, own), minlength=len(names)) for own in trained])
    persons = None if dataset.persons is None or spec.scheme == "natural" else dataset.persons.numpy()[test]
    of_units = labels[test if persons is None else test[first_rows(persons)]]
    parts: list[Parts] = [[test[:0]] for _ in trained]
    for name, column in zip(names, counts.T, strict=True):
        members = rng.permutation(np.flatnonzero(of_units == name))
        holders = np.flatnonzero(column)  # a natural id has only one, among thousands of clients
        sizes = largest_remainder(column[holders] / column.sum() * len(members), len(members))
        for holder, piece in zip(holders, np.split(members, np.cumsum(sizes)[:-1]), strict=True):
            parts[holder].append(piece)
    places = [np.concatenate(part) for part in parts]
    rows = [np.sort(test[place]) for place in (places if persons is None else whole_persons(persons, places))]
    return Shards(dataset, len(shards), _sliced(np.concatenate(rows), [len(part) for part in rows]), shards.shift)


def _sliced(rows: Integers, sizes: Sequence[int]) -> Callable[[int], Integers]:
    """A function from a client to its rows. They are slices of one array, which takes less memory than many arrays."""
    cuts = np.cumsum([0, *sizes])
    return lambda client: rows[cuts[client] : cuts[client + 1]]


def _bootstrap(rows: Integers, spec: PartitionSpec, seed: int) -> Callable[[int], Integers]:
    """A function that draws a client's rows with replacement, so that there may be more clients than examples.

    It draws for many clients at once, which takes hardly longer than for one, and caches recent draws.
    """

    together = max(1, _DRAWN // spec.examples_per_client)

    @lru_cache(maxsize=max(1, _KEPT // (together * spec.examples_per_client)))
    def drawn(group: int) -> Integers:
        generator = torch.Generator().manual_seed(seed ^ (group << 24) ^ _BOOTSTRAP)
        shape = (together, spec.examples_per_client)
        places: Integers = torch.randint(len(rows), shape, generator=generator).numpy()
        return rows[np.sort(places)]

    return lambda client: drawn(client // together)[client % together]


def _labels(dataset: Dataset, spec: PartitionSpec) -> Integers:
    if dataset.row_classes:
        return dataset.y.numpy()
    if spec.scheme in ("dirichlet", "classes") and spec.by == "label":
        raise ConfigError(
            f"partition.scheme {spec.scheme} skews classes, but {dataset.name} has none for a whole row; use iid, "
            "lognormal or power"
        )
    return np.zeros(len(dataset.y), np.int64)
