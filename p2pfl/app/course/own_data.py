"""Calls the user's functions that load or divide examples: `data.source` and `partition.scheme` can name one."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.streams import Given
from p2pfl.data.dataset import Dataset
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec, is_import_path
from p2pfl.data.splitting.own_partition import checked_places, offered
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure, load_callable, taken
from p2pfl.learn.live_store import read_live
from p2pfl.learn.seeded import seeded

__all__ = [
    "OwnDataError", "given_by", "load_examples", "load_of_seat", "names_function", "own_places", "returned_by",
    "takes_seat",
]  # fmt: skip

_SEAT_BITS = 40  # separates the random numbers of seats with the same seed


class OwnDataError(ConfigError):
    """A function of the user has failed."""


def names_function(source: str) -> bool:
    """Whether `data.source` names a function, and not a file. A file whose name looks like a module's comes first."""
    return is_import_path(source) and (".py:" in source or not Path(source).exists())


def takes_seat(source: str) -> bool:
    """Whether `data.source` names a function with the parameter `seat`."""
    return names_function(source) and _seat_of(load_callable("data.source", source)) is not None


def load_examples(spec: DataSpec, seed: int, data: Any = None) -> Dataset:
    """Read the data that `spec` names: a known data set, a file, or what a function of the user returns.

    `data`: the examples, if they are in memory. Raises ConfigError if they cannot be read.
    """
    if data is not None:
        return _of_given(spec, seed, Given(data, "data"))
    if not names_function(spec.source):
        return _of_path(spec, seed)
    seats = _seat_of(load_callable("data.source", spec.source))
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
        by_seat = isinstance(data, Mapping) and all(isinstance(name, int) for name in data)
        require(by_seat, "partition.scheme is 'own', but data is no dict from seats to examples; give {1: (x, y), ...}")
        return _of_given(spec, seed, Given(data[seat], f"data[{seat}]")) if seat in data else None
    spec = replace(spec, source=spec.source.replace("{seat}", str(seat)))
    if not names_function(spec.source):
        return _of_path(spec, seed)
    return _returned(spec, seed ^ (seat << _SEAT_BITS), {"seed": seed, "seat": seat})


def _returned(spec: DataSpec, seed: int, values: dict[str, int]) -> Dataset | None:
    """The data set that a function returns; None if it has no examples for a seat.

    `seed` is for the default generators, and `values` for the function's parameters.
    """
    function, what = load_callable("data.source", spec.source), f"data.source {spec.source!r}"
    arguments = {name: values[name] for name in taken(what, function, values)}
    with seeded(seed):  # also while the examples are read, because a DataLoader may shuffle them
        found = _called(what, function, arguments)
        if found is None and "seat" in values:
            return None
        given = Given(found, str(Path(spec.source)), partial(_described, function))
        return _of_given(spec, values["seed"], given, partial(_called_again, spec.source, seed, arguments))


def given_by(source: str, seed: int) -> Given:
    """The result of the function that `source` names, as it is. Call this within `seeded`."""
    function, what = load_callable("data.source", source), f"data.source {source!r}"
    arguments = dict.fromkeys(taken(what, function, {"seed": seed}), seed)
    return Given(_called(what, function, arguments), str(Path(source)), partial(_described, function))


def returned_by(source: str, seed: int, seat: int | None) -> Any:
    """The result of the function that `source` names, for a seat or for all. Raises ConfigError."""
    values = {"seed": seed} if seat is None else {"seed": seed, "seat": seat}
    names = taken(f"data.source {source!r}", load_callable("data.source", source), values)
    return _called_again(source, seed ^ ((seat or 0) << _SEAT_BITS), {name: values[name] for name in names})


def _called_again(source: str, seed: int, arguments: dict[str, int]) -> Any:
    """The examples that `_returned` has got, for a worker in another process."""
    with seeded(seed):
        return _called(f"data.source {source!r}", load_callable("data.source", source), arguments)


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
        found = _called(what, function, {name: values[name]() for name in names})
    return checked_places(what, found, len(dataset.train_indices), clients, spec.min_examples)


def _seat_of(function: Callable[..., Any]) -> inspect.Parameter | None:
    """The parameter `seat` of a function, if it has one."""
    with suppress(ValueError):  # a built-in, which `taken` refuses
        return inspect.signature(function).parameters.get("seat")
    return None


def _called(what: str, function: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    try:
        return function(**arguments)
    except Exception as error:
        raise OwnDataError(f"{what}: {_described(function, error)}") from error


def _described(function: Callable[..., Any], error: Exception) -> str:
    """Describes an error of the user's code, with its line."""
    try:
        file = inspect.getsourcefile(function) or ""
    except TypeError:  # an object that can be called
        file = inspect.getsourcefile(type(function)) or ""
    text = str(error)
    if "Original Traceback" not in text:
        return failure(error, file)
    lines = re.findall(rf'File "{re.escape(file)}", line (\d+)', text)  # a worker process of a DataLoader
    where = f" at {file}, line {lines[-1]}" if lines else ""
    kind, _, rest = text.strip().splitlines()[-1].partition(": ")
    return f"{kind}{where}: {rest}"
