"""Deals a training set to clients. Every scheme except `bootstrap` gives disjoint parts that cover it.

Schemes depend only on the labels and on a numpy Generator that is seeded by the course. So hosts with the same data
agree on the parts of all clients without exchanging a message.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import overload

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.dataset import Dataset, Shard, largest_remainder
from p2pfl.data.persons import first_rows, whole_persons
from p2pfl.data.shift import Examples, Shift, shift_of_seat
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError, require

__all__ = ["SCHEMES", "Shards", "deal", "partition", "partition_test"]

Integers = npt.NDArray[np.int64]
Parts = list[Integers]
Scheme = Callable[[Integers, int, PartitionSpec, np.random.Generator], Parts]

_STREAM, _TEST_STREAM = 3, 5  # random streams that no other module uses
_BOOTSTRAP = 0x626F6F74  # separates these draws from others with the same seed
_DRAWN, _KEPT = 1 << 11, 1 << 21  # examples that a bootstrap draws at once, and examples that it caches: 16 MB
_DRAWS = 200  # attempts to give every client its minimum number of examples


class Shards(Sequence[Shard]):
    """The shards of all clients, in the order of seats.

    Each is created when it is asked for; until then only rows exist.
    """

    def __init__(
        self, dataset: Dataset, clients: int, rows: Callable[[int], Integers], shift: Callable[[int], Shift | None]
    ) -> None:
        """`rows` gives the rows of a client, and `shift` its shift."""
        self._dataset = dataset
        self._clients = clients
        self._rows = rows
        self.shift = shift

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
    With `natural`, `clients` may be 0: then there is one client for every natural id with training examples. If there
    are fewer clients than ids, each id goes to one client as a whole. The other schemes deal whole persons, if the
    data name them. Raises ConfigError if the scheme is not possible with these data.
    """
    rows = dataset.train_indices.numpy()
    if spec.shift != "none" or spec.concepts > 1:
        dataset.require_plain("partition.shift" if spec.shift != "none" else "partition.concepts")
    moved = spec.shift == "rotation" and dataset.task in ("segmentation", "masks")
    require(not moved, "partition.shift is rotation, which would leave the labels of the pixels behind; choose another")
    examples = Examples(dataset.input_shape, dataset.row_classes)
    shift_of_seat(spec, 0, clients, seed, examples)  # raises errors of the settings now
    if spec.scheme == "bootstrap":
        return Shards(
            dataset,
            clients,
            _bootstrap(rows, spec, seed),
            lambda client: shift_of_seat(spec, client, clients, seed, examples),
        )
    if places is None:
        if spec.scheme == "natural":
            labels, clients = _natural_ids(dataset, clients)
        elif spec.scheme == "scaffold" or spec.by == "group":
            labels = _skewed_ids(dataset, spec)[rows]
        else:
            labels = _labels(dataset, spec)[rows]
        if dataset.persons is None or spec.scheme == "natural":
            places = deal(labels, spec, clients, seed)
        else:
            places = _deal_persons(dataset.persons.numpy()[rows], labels, spec, clients, seed)
    elif dataset.persons is not None:
        whole = sum(Shard(dataset, torch.from_numpy(rows[place])).units for place in places)
        apart = f"partition.scheme {spec.scheme!r} gives rows of one person to several clients"
        together = whole == Shard(dataset, torch.from_numpy(rows[np.concatenate(places)])).units
        require(together, f"{apart}; set data.group to the column of data.person, and divide by groups")
    shift = partial(shift_of_seat, spec, seats=clients, seed=seed, examples=examples)
    return Shards(dataset, clients, _sliced(rows[np.concatenate(places)], [len(place) for place in places]), shift)


def _deal_persons(persons: Integers, labels: Integers, spec: PartitionSpec, clients: int, seed: int) -> Parts:
    """The same as `deal`, with each person as one example that has the label of their first row."""
    firsts = first_rows(persons)
    few = f"data.person names {len(firsts)} persons for training, too few for {clients} clients"
    require(len(firsts) >= clients * spec.min_examples, f"{few}; lower topology.n or partition.min_examples")
    return whole_persons(persons, deal(labels[firsts], spec, clients, seed))


def partition_test(dataset: Dataset, spec: PartitionSpec, shards: Shards, seed: int) -> Shards:
    """The test part as shards for the clients that have `shards` of the training part, with their shifts.

    A client gets the same share of each class (with `natural`, of each natural id) in both parts, up to one example
    or person. Rows of classes that nobody trains on go to no client.
    """
    by_id = (spec.scheme == "natural" or spec.by == "group") and dataset.groups is not None
    labels = dataset.groups.numpy() if by_id and dataset.groups is not None else _labels(dataset, spec)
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


def deal(labels: Integers, spec: PartitionSpec, clients: int, seed: int) -> Parts:
    """The places in `labels` (classes, or natural ids for `natural`) that each client gets, in ascending order.

    A draw that leaves a client with fewer than `spec.min_examples` is repeated, at most 200 times. Raises ConfigError
    if none succeeds, or if the scheme is not possible.
    """
    if clients < 1:
        raise ConfigError(f"partition: there are {clients} clients; there must be at least 1")
    if clients * spec.min_examples > len(labels):
        raise ConfigError(
            f"partition.min_examples is {spec.min_examples} for {clients} clients, but there are only {len(labels)} "
            f"training examples; lower it, or use fewer clients"
        )
    rng = np.random.default_rng([seed, _STREAM])
    draws = 1 if spec.scheme in ("natural", "scaffold") else _DRAWS
    best = 0
    for _ in range(draws):
        parts = SCHEMES[spec.scheme](labels, clients, spec, rng)
        fewest = min(len(part) for part in parts)
        if fewest >= spec.min_examples:
            return [np.sort(part) for part in parts]
        best = max(best, fewest)
    raise ConfigError(
        f"partition.min_examples is {spec.min_examples}, but in {draws} draws of {spec.scheme} over {clients} clients "
        f"the smallest got at most {best}; lower it, use fewer clients, or make the partition less skewed"
    )


def _iid(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    return np.array_split(rng.permutation(len(labels)), clients)


def _dirichlet(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    """Split each class by shares from a symmetric Dirichlet distribution.

    Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks", ICML 2019,
    https://arxiv.org/abs/1905.12022.
    """
    parts: list[Parts] = [[] for _ in range(clients)]
    for label in np.unique(labels, return_counts=True)[0]:  # without counts, it would load numpy.ma
        members = rng.permutation(np.flatnonzero(labels == label))
        shares = rng.dirichlet(np.full(clients, spec.alpha))
        if spec.by == "group":  # many ids have one example, which rounding would always give to the last client
            pieces = np.split(members, np.cumsum(rng.multinomial(len(members), shares))[:-1])
        else:
            pieces = _cut(members, shares)
        for part, piece in zip(parts, pieces, strict=True):
            part.append(piece)
    return [np.concatenate(part) for part in parts]


def _classes(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    """Cut the examples of each class into pieces, and give every client `classes_per_client` of them.

    McMahan et al., AISTATS 2017, https://arxiv.org/abs/1602.05629, cut the examples sorted by class into equal pieces.
    Deviation: here no piece spans two classes.
    """
    names, counts = np.unique(labels, return_counts=True)
    total = clients * spec.classes_per_client
    if total < len(names):
        raise ConfigError(
            f"partition.classes_per_client is {spec.classes_per_client}, so {clients} clients cannot cover "
            f"{len(names)} classes; raise it, or use more clients"
        )
    pieces: Parts = []
    for label, number in zip(names, _apportion(counts, total), strict=True):
        pieces += np.array_split(rng.permutation(np.flatnonzero(labels == label)), number)
    hands = rng.permutation(total).reshape(clients, spec.classes_per_client)
    return [np.concatenate([pieces[piece] for piece in hand]) for hand in hands]


def _lognormal(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    sizes = np.exp(spec.sigma * rng.standard_normal(clients))
    return _cut(rng.permutation(len(labels)), sizes / sizes.sum())


def _power(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    """Sizes by a power law, as in Li et al., MLSys 2020, on top of `min_examples`, which every client gets first."""
    shares = np.arange(1, clients + 1) ** -spec.exponent
    order = rng.permutation(len(labels))
    reserved = clients * spec.min_examples
    floors = order[:reserved].reshape(clients, -1)
    rest = _cut(order[reserved:], rng.permutation(shares / shares.sum()))
    return [np.concatenate(pair) for pair in zip(floors, rest, strict=True)]


def _natural(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    ids = np.unique(labels)
    seats = np.arange(len(ids)) % clients
    if clients < len(ids):
        seats = rng.permutation(seats)
    seat_of_row = seats[np.searchsorted(ids, labels)]
    order = np.argsort(seat_of_row, kind="stable")
    return np.split(order, np.cumsum(np.bincount(seat_of_row, minlength=clients))[:-1])


def _scaffold(labels: Integers, clients: int, spec: PartitionSpec, rng: np.random.Generator) -> Parts:
    """Sort molecules by their scaffold, the commonest first, and cut the list into equal parts."""
    return np.array_split(np.lexsort((labels, -np.bincount(labels)[labels])), clients)


SCHEMES: Mapping[str, Scheme] = {
    "iid": _iid,
    "dirichlet": _dirichlet,
    "classes": _classes,
    "lognormal": _lognormal,
    "power": _power,
    "natural": _natural,
    "scaffold": _scaffold,
}


def _labels(dataset: Dataset, spec: PartitionSpec) -> Integers:
    if dataset.row_classes:
        return dataset.y.numpy()
    if spec.scheme in ("dirichlet", "classes") and spec.by == "label":
        raise ConfigError(
            f"partition.scheme {spec.scheme} skews classes, but {dataset.name} has none for a whole row; use iid, "
            "lognormal or power"
        )
    return np.zeros(len(dataset.y), np.int64)


def _skewed_ids(dataset: Dataset, spec: PartitionSpec) -> Integers:
    """(rows,) the scaffolds, or the natural ids, by which a scheme deals."""
    ids = dataset.scaffolds if spec.scheme == "scaffold" or dataset.groups is None else dataset.groups
    if ids is None and spec.scheme == "scaffold":
        raise ConfigError(f"partition.scheme is scaffold, but {dataset.name} has no molecules; set data.smiles")
    if ids is None:
        raise ConfigError(f"partition.by is group, but {dataset.name} has no natural ids; set data.group")
    return ids.numpy()


def _natural_ids(dataset: Dataset, clients: int) -> tuple[Integers, int]:
    if dataset.groups is None:
        raise ConfigError(
            f"partition.scheme is natural, but {dataset.name} has no natural ids; set data.group if it is a table"
        )
    ids: Integers = dataset.groups[dataset.train_indices].numpy()
    present = len(np.unique(ids))
    if clients > present:
        raise ConfigError(
            f"partition.scheme is natural, but {dataset.name} has {present} ids for {clients} clients; use fewer"
        )
    return ids, clients or present


def _cut(members: Integers, shares: npt.NDArray[np.float64]) -> Parts:
    cuts = (np.cumsum(shares)[:-1] * len(members)).astype(np.int64)
    return np.split(members, cuts)


def _apportion(counts: Integers, total: int) -> Integers:
    """Divide `total` pieces in proportion to `counts`, with at least one each, by the largest remainder."""
    spare = total - len(counts)
    return largest_remainder(counts / counts.sum() * spare, spare) + 1
