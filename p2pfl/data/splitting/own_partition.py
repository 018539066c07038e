"""Partitions by a function of the user: the examples that it can look at, and the checks of its result."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError, require

__all__ = ["checked_places", "offered"]

Integers = npt.NDArray[np.int64]

_NOBODY = -1  # the number of a client for examples that are left out


def offered(dataset: Dataset, clients: int, seed: int) -> Mapping[str, Callable[[], Any]]:
    """What a function can have of the training examples, by the names of its parameters."""
    rows = dataset.train_indices

    def x() -> npt.NDArray[Any]:
        dataset.require_plain("the parameter x of partition.scheme", "divide them by labels or groups")
        return dataset.x[rows].numpy()

    def groups() -> npt.NDArray[np.str_]:
        if dataset.groups is None:
            lack = f"partition.scheme asks for groups, but {dataset.name} has none"
            raise ConfigError(f"{lack}; set data.group")
        names: npt.NDArray[np.str_] = np.array(dataset.group_names)[dataset.groups[rows].numpy()]
        return names

    return {
        "labels": lambda: dataset.y[rows].numpy(),
        "x": x,
        "groups": groups,
        "features": lambda: dataset.features,
        "classes": lambda: dataset.classes,
        "n": lambda: clients,
        "seed": lambda: seed,
    }


def checked_places(name: str, found: Any, examples: int, clients: int, fewest: int) -> list[Integers]:
    """The places of each client's examples, in ascending order.

    `found` has such places for each client, or a client's number for each example, with -1 for examples that are left
    out. Raises ConfigError if an example or a client does not exist, if an example has two clients, or if a client has
    fewer than `fewest` examples, but at least one.
    """
    try:
        nested = _is_nested(found)
        parts = [_whole_numbers(part) for part in (found if nested else [found])]
    except (TypeError, ValueError) as error:
        form = f"return the places of each client's examples, or the number of a client for each of {examples} examples"
        what = "None" if found is None else f"a {type(found).__name__} that is not made of whole numbers"
        raise ConfigError(f"{name} returns {what}; {form}") from error
    parts = parts if nested else _by_client(name, parts[0], examples, clients)
    require(len(parts) == clients, f"{name} returns {len(parts)} parts for {clients} clients; return one for each")
    _check_places(name, parts, examples)
    for client, part in enumerate(parts):
        least = max(1, fewest)
        short = f"{name} gives client {client} (counted from 0) {len(part) or 'no'} examples"
        require(len(part) >= least, f"{short}; each client needs at least {least}")
    return [np.sort(part) for part in parts]


def _is_nested(found: Any) -> bool:
    return isinstance(found, Sequence) and not isinstance(found, str) and len(found) > 0 and np.ndim(found[0]) > 0


def _whole_numbers(values: Any) -> Integers:
    """One axis of whole numbers. Raises TypeError or ValueError for anything else."""
    array = np.asarray(values)
    if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
        raise TypeError("not a row of whole numbers")
    return array.astype(np.int64)


def _by_client(name: str, numbers: Integers, examples: int, clients: int) -> list[Integers]:
    sentence = f"{name} returns {len(numbers)} numbers for {examples} examples"
    require(len(numbers) == examples, f"{sentence}; return the number of a client for each")
    odd = np.flatnonzero((numbers < _NOBODY) | (numbers >= clients))
    if len(odd):
        raise ConfigError(
            f"{name} gives example {odd[0]} to client {numbers[odd[0]]}; clients are numbered from 0 to {clients - 1}"
        )
    order = np.argsort(numbers, kind="stable")
    ends = np.cumsum(np.bincount(numbers + 1, minlength=clients + 1))
    return np.split(order, ends[:-1])[1:]


def _check_places(name: str, parts: Sequence[Integers], examples: int) -> None:
    owners = np.full(examples, _NOBODY)
    for client, part in enumerate(parts):
        odd = part[(part < 0) | (part >= examples)]
        if len(odd):
            raise ConfigError(
                f"{name} gives client {client} the example {odd[0]}; examples are numbered from 0 to {examples - 1}"
            )
        taken = part[owners[part] != _NOBODY]
        if len(taken):
            raise ConfigError(f"{name} gives example {taken[0]} to clients {owners[taken[0]]} and {client}; choose one")
        values, counts = np.unique(part, return_counts=True)
        if (counts > 1).any():
            raise ConfigError(f"{name} gives example {values[counts > 1][0]} to client {client} twice; give it once")
        owners[part] = client
