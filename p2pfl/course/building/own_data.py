"""Calls the user's functions that load or divide examples: `data.source` and `partition.scheme` can name one."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.course.building.data_function import SEAT_BITS, called, called_again, described, seat_parameter
from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec, is_import_path, names_function
from p2pfl.data.splitting.own_partition import checked_places, offered
from p2pfl.errors import require
from p2pfl.learn.import_path import load_callable, taken
from p2pfl.learn.live_store import read_live
from p2pfl.learn.seeded import seeded

__all__ = ["given_by", "load_examples", "load_of_seat", "own_places"]


def load_examples(spec: DataSpec, seed: int, data: Any = None) -> Dataset:
    """Read the data that `spec` names: a known data set, a file, or what a function of the user returns.

    `data`: the examples, if they are in memory. Raises ConfigError if they cannot be read.
    """
    if data is not None:
        require(not (_is_by_seat(data) and data), "data is a dict by seat; set partition.scheme to 'own'")
        return _of_given(spec, seed, Given(data, "data"))
    if not names_function(spec.source):
        return _of_path(spec, seed)
    seats = seat_parameter(load_callable("data.source", spec.source))
    apart = f"data.source {spec.source!r} needs a seat, so each host has its own examples"
    require(seats is None or seats.default is not seats.empty, f"{apart}; set partition.scheme to 'own'")
    dataset = _returned(spec, seed, {"seed": seed})
    assert dataset is not None, "only a seat may have no examples"
    return dataset


def load_of_seat(spec: DataSpec, seed: int, seat: int, data: Any = None) -> Dataset | None:
    """Read the examples of one seat, whose number replaces `{seat}`. None: the user's function has none for it.

    `data`: the examples by seat, if they are in memory.
    """
    if data is not None:
        by_seat = _is_by_seat(data)
        require(by_seat, "partition.scheme is 'own', but data is no dict from seats to examples; give {1: (x, y), ...}")
        return _of_given(spec, seed, Given(data[seat], f"data[{seat}]")) if seat in data else None
    spec = replace(spec, source=spec.source.replace("{seat}", str(seat)))
    if not names_function(spec.source):
        return _of_path(spec, seed)
    return _returned(spec, seed ^ (seat << SEAT_BITS), {"seed": seed, "seat": seat})


def _is_by_seat(data: Any) -> bool:
    return isinstance(data, Mapping) and all(isinstance(name, int) for name in data)


def _returned(spec: DataSpec, seed: int, values: dict[str, int]) -> Dataset | None:
    """The data set that a function returns; None if it has no examples for a seat.

    `seed` is for the default generators, and `values` for the function's parameters.
    """
    function, what = load_callable("data.source", spec.source), f"data.source {spec.source!r}"
    arguments = {name: values[name] for name in taken(what, function, values)}
    with seeded(seed):  # also while the examples are read, because a DataLoader may shuffle them
        found = called(what, function, arguments)
        if found is None and "seat" in values:
            return None
        given = Given(found, str(Path(spec.source)), partial(described, function))
        return _of_given(spec, values["seed"], given, partial(called_again, spec.source, seed, arguments))


def given_by(source: str, seed: int) -> Given:
    """The result of the function that `source` names, as it is. Call this within `seeded`."""
    function, what = load_callable("data.source", source), f"data.source {source!r}"
    arguments = dict.fromkeys(taken(what, function, {"seed": seed}), seed)
    return Given(called(what, function, arguments), str(Path(source)), partial(described, function))


def _of_given(spec: DataSpec, seed: int, given: Given, again: Callable[[], Any] | None = None) -> Dataset:
    return load_dataset(spec, seed, replace(given, value=read_live(given, spec, again)) if spec.is_live else given)


def _of_path(spec: DataSpec, seed: int) -> Dataset:
    option = "data.collate" if spec.collate else "data.live"
    sentence = f"{option} is set, but data.source {spec.source!r} is no function that returns a torch Dataset"
    require(not spec.is_live, f"{sentence}; name one, or leave it out and use data.augment")
    return load_dataset(spec, seed)


def own_places(spec: PartitionSpec, dataset: Dataset, clients: int, seed: int) -> list[npt.NDArray[np.int64]] | None:
    """The places of each client's training examples, if `partition.scheme` names a function; None if it does not."""
    if not is_import_path(spec.scheme):
        return None
    what, function = f"partition.scheme {spec.scheme!r}", load_callable("partition.scheme", spec.scheme)
    values = offered(dataset, clients, seed)
    names = taken(what, function, values)
    with seeded(seed):
        found = called(what, function, {name: values[name]() for name in names})
    return checked_places(what, found, len(dataset.train_indices), clients, spec.min_examples)
