"""The schemes that deal rows to clients, as disjoint parts that cover them.

They depend only on the labels and on a numpy Generator that is seeded by the course. So hosts with the same data agree
on the parts of all clients without exchanging a message.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.persons import first_rows, whole_persons
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError, require

__all__ = [
    "SCHEMES",
    "Integers",
    "Parts",
    "RowKeys",
    "deal",
    "deal_rows",
    "ids_left_out",
    "largest_remainder",
    "natural_notes",
]

Integers = npt.NDArray[np.int64]
Parts = list[Integers]
Scheme = Callable[[Integers, int, PartitionSpec, "np.random.Generator"], Parts]

_STREAM = 3  # a random stream that no other module uses
_IDS = 0x696473  # separates the choice of ids from other draws with the same seed
_DRAWS = 200  # attempts to give every client its minimum number of examples
_MOVED = 0.05  # of the examples may be moved to clients that have too few; more would change the skew that was set


class RowKeys(NamedTuple):
    """The numbers by which rows can be dealt, each (rows,). None: the data have none."""

    labels: Integers
    groups: Integers | None = None
    persons: Integers | None = None
    scaffolds: Integers | None = None


def deal_rows(name: str, keys: RowKeys, spec: PartitionSpec, clients: int, seed: int) -> Parts:
    """The places among the rows that each client gets. `name`: that of the data, for errors. Raises ConfigError.

    With `natural`, `clients` may be 0: then there is one client for every natural id. If there are fewer clients than
    ids, each id goes to one client as a whole. The other schemes deal whole persons, by the label of their first row.
    """
    labels, persons = _dealt_by(name, keys, spec), keys.persons
    if spec.scheme == "natural":
        present = len(np.unique(labels))
        few = f"partition.scheme is natural, but {name} has {present} ids for {clients} clients; use fewer"
        require(clients <= present, few)
        return deal(labels, spec, clients or present, seed)
    if persons is None:
        return deal(labels, spec, clients, seed)
    firsts = first_rows(persons)
    few = f"data.person names {len(firsts)} persons for training, too few for {clients} clients"
    require(len(firsts) >= clients * spec.min_examples, f"{few}; lower topology.n or partition.min_examples")
    return whole_persons(persons, deal(labels[firsts], spec, clients, seed))


def ids_left_out(ids: Integers, spec: PartitionSpec, seed: int) -> Integers:
    """The natural ids that `partition.id_share` does not choose. A larger share chooses those of a smaller one too."""
    drawn = np.random.default_rng([seed, _IDS]).permutation(np.unique(ids))
    return drawn[max(1, round(spec.id_share * len(drawn))) :]


def natural_notes(ids: Integers, spec: PartitionSpec, clients: int) -> list[str]:
    """Notes if the clients of the natural split are not simply all ids. `ids`: those of the rows that are dealt."""
    count = len(np.unique(ids)) if spec.scheme == "natural" else 0
    merged = f"{count} natural ids are merged into {clients} clients (raise topology.n for one client each)"
    return [f"partition.id_share keeps {count} natural ids"] * (spec.id_share < 1) + [merged] * (count > clients)


def _dealt_by(name: str, keys: RowKeys, spec: PartitionSpec) -> Integers:
    """The natural ids, the scaffolds or the labels: whichever the scheme looks at."""
    if spec.scheme == "natural":
        ids = keys.groups
        lack = f"partition.scheme is natural, but {name} has no natural ids; set data.group"
    elif spec.scheme == "scaffold":
        ids, lack = keys.scaffolds, f"partition.scheme is scaffold, but {name} has no molecules; set data.smiles"
    elif spec.by == "group":
        ids = keys.scaffolds if keys.groups is None else keys.groups
        lack = f"partition.by is group, but {name} has no natural ids; set data.group"
    else:
        return keys.labels
    if ids is None:
        raise ConfigError(lack)
    return ids


def deal(labels: Integers, spec: PartitionSpec, clients: int, seed: int) -> Parts:
    """The places in `labels` (classes, or natural ids for `natural`) that each client gets, in ascending order.

    A draw that leaves a client with fewer than `spec.min_examples` is repeated, at most 200 times. Among many
    clients, every Dirichlet draw does so; the last one is then filled up. Raises ConfigError if that would move too
    many examples, or if the scheme is not possible.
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
    lacking = sum(max(0, spec.min_examples - len(part)) for part in parts)
    if spec.scheme == "dirichlet" and lacking <= _MOVED * len(labels):
        return _filled_up(parts, spec.min_examples)
    raise ConfigError(
        f"partition.min_examples is {spec.min_examples}, but in {draws} draws of {spec.scheme} over {clients} clients "
        f"the smallest got at most {best}; set partition.min_examples = {best}, use fewer clients, or make the "
        "partition less skewed"
    )


def _filled_up(parts: Parts, least: int) -> Parts:
    """The parts, sorted, after each has got `least` examples, one at a time from the part that is then the largest."""
    sizes = np.array([len(part) for part in parts])
    for small in np.flatnonzero(sizes < least):
        while sizes[small] < least:
            large = sizes.argmax()
            parts[small] = np.append(parts[small], parts[large][-1])
            parts[large] = parts[large][:-1]
            sizes[small] += 1
            sizes[large] -= 1
    return [np.sort(part) for part in parts]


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


def _cut(members: Integers, shares: npt.NDArray[np.float64]) -> Parts:
    cuts = (np.cumsum(shares)[:-1] * len(members)).astype(np.int64)
    return np.split(members, cuts)


def _apportion(counts: Integers, total: int) -> Integers:
    """Divide `total` pieces in proportion to `counts`, with at least one each, by the largest remainder."""
    spare = total - len(counts)
    return largest_remainder(counts / counts.sum() * spare, spare) + 1


def largest_remainder(exact: npt.NDArray[np.float64], total: int) -> npt.NDArray[np.int64]:
    """Whole numbers near `exact`, with the sum `total`, which is also the sum of `exact`.

    >>> largest_remainder(np.array([1.6, 1.6, 0.8]), 4).tolist()
    [2, 1, 1]
    """
    given = np.floor(exact).astype(np.int64)
    largest = np.argsort(given - exact, kind="stable")[: total - int(given.sum())]
    given[largest] += 1
    return given
