"""The training examples of every seat: a partition of one data set, or files of the seats' own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config
from p2pfl.app.course.own_data import OwnDataError, load_examples, load_of_seat, names_function, own_places, takes_seat
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.graphs.linked import propagated, settle
from p2pfl.data.likeness import Likeness, kind_of
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataKind
from p2pfl.data.sources import SOURCES
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require

__all__ = ["SeatData", "dealt", "hides_figures", "of_files", "settled", "told_kind", "why_without_data"]


@dataclass(frozen=True, slots=True)
class SeatData:
    """The data set that fits the model and that the server tests on, and the shard of each seat."""

    dataset: Dataset
    shards: Mapping[int, Shard] = field(default_factory=dict)
    tests: Mapping[int, Shard] = field(default_factory=dict)


class _BySeat(Mapping[int, Shard]):
    """Shards by seat. Each is made when it is read."""

    def __init__(self, seats: Sequence[int], shards: Sequence[Shard]) -> None:
        self._seats = seats
        self._shards = shards
        # A range finds the place of a seat by itself. With a million seats, a list of them would cost memory.
        self._places = None if isinstance(seats, range) else {seat: place for place, seat in enumerate(seats)}

    def __getitem__(self, seat: int) -> Shard:
        if self._places is not None:
            return self._shards[self._places[seat]]
        if seat not in self._seats:
            raise KeyError(seat)
        return self._shards[self._seats.index(seat)]

    def __iter__(self) -> Iterator[int]:
        return iter(self._seats)

    def __len__(self) -> int:
        return len(self._seats)


def dealt(config: Config[Any], seats: Sequence[int], like: Likeness | None, data: Any = None) -> SeatData:
    """Partition one data set, which every host has, among the seats. `data`: the examples, if they are in memory."""
    dataset = load_examples(config.data, config.seed, data)
    places = own_places(config.partition, dataset, len(seats), config.seed)
    dataset = _scaled(config, dataset if like is None else like.fit(dataset, "this host"))
    dataset, spec = settle(dataset, config.data.hops, config.partition, len(seats), config.seed, places)
    shards = partition(dataset, spec, len(seats), config.seed, places)
    tests = partition_test(dataset, spec, shards, config.seed) if spec.consistent else []
    return SeatData(dataset, _BySeat(seats, shards), _BySeat(seats[: len(tests)], tests))


def of_files(
    config: Config[Any], holders: Sequence[int], seat: int | None, like: Likeness | None, data: Any = None
) -> SeatData:
    """Read the seats' own files. The whole training part of a file is the shard of its seat.

    A host reads its own file only, and `like` describes the data of the hub. A simulation reads all files,
    starting with seat 0 if it has one, because hosts also adapt to the data of the hub. `data`: the examples by
    seat, if they are in memory.
    """

    def read(at: int) -> Dataset | None:
        nonlocal like
        whose = "this host" if seat is not None else f"seat {at}"
        dataset = load_of_seat(config.data, config.seed, at, data)
        if dataset is None:
            where = "data" if data is not None else f"the function {config.data.source!r}"
            require(at not in holders, f"{where} has no examples for seat {at}, which trains; give it some")
            return None
        if like is None:
            dataset = _scaled(config, dataset)
            like = Likeness.of(dataset, whose)
        else:
            dataset = like.fit(dataset, whose)
        return propagated(dataset, config.data.hops)

    first = None
    if seat is not None and seat not in holders:
        first = _of_server(read, seat)
        none = f"data.source {config.data.source!r} returns None for seat {seat}"
        require(first is not None, f"{none}; start this node with --without-data")
    elif seat is None and 0 not in holders and _has_own(config.data, 0, data):
        first = _of_server(read, 0)
    found = ((at, read(at)) for at in holders if seat in (None, at))
    datasets = {at: dataset for at, dataset in found if dataset is not None}
    shards = {at: dataset.train for at, dataset in datasets.items()}
    tests = {at: dataset.test for at, dataset in datasets.items()} if config.partition.consistent else {}
    return SeatData(first or next(iter(datasets.values())), shards, tests)


def _of_server(read: Callable[[int], Dataset | None], seat: int) -> Dataset | None:
    """The data of a seat that does not train. If a function of the user fails, the error says that it may have none."""
    try:
        return read(seat)
    except OwnDataError as error:
        mend = f"seat {seat} does not train; the function may return None for it"
        raise ConfigError(f"{error}; {mend}") from error


def _source_of(spec: DataSpec, seat: int) -> str:
    """The data source of one seat, with `{seat}` replaced by its number."""
    return spec.source.replace("{seat}", str(seat))


def why_without_data(config: Config[Any], holders: Sequence[int], seat: int, *, chosen: bool) -> str:
    """Return why a host starts without data, or an empty text if it has data.

    Either its user has `chosen` so, or its file does not exist. `holders`: the seats that have examples. Raises
    ConfigError if the course needs examples in this seat.
    """
    absent = config.partition.scheme == "own" and not _is_there(config.data, seat)
    if not chosen and (not absent or seat in holders):  # reading the missing file raises a clear error later
        return ""
    why = "--without-data is given" if chosen else f"{_source_of(config.data, seat)} does not exist on this host"
    trains = f"{why}, but seat {seat} of the course trains; give this node examples with --data.source"
    require(seat not in holders and ALGORITHMS[config.course.name].part is None, trains)
    evaluate = getattr(config.course, "evaluate", "none")
    tests = f"{why}, but course.evaluate is {evaluate!r}, which tests the model on this node; set it to 'clients'"
    require(evaluate in ("clients", "none"), f"{tests}, or give this node examples with --data.source")
    return why


def told_kind(config: Config[Any], dataset: Dataset) -> DataKind:
    """The description of the data that other hosts receive.

    It leaves out the means of features where one data set is partitioned, because every host has the whole set, and
    the mean of ratings where the course hides such statistics.
    """
    kind = replace(kind_of(dataset), level=0.0) if hides_figures(config) else kind_of(dataset)
    return kind if config.partition.scheme == "own" else replace(kind, scaling=None)


def settled(config: Config[Any], dataset: Dataset, *, blank: bool) -> Config[Any]:
    """The course as the hub passes it on. `data.standardise` stays "auto" only if other hosts have to scale.

    A host without data (`blank`) cannot decide this where one data set is partitioned, and leaves "auto".
    """
    unknown = blank and config.partition.scheme != "own"
    if config.data.standardise != "auto" or dataset.scaling is not None or unknown:
        return config
    return replace(config, data=replace(config.data, standardise=False))


def hides_figures(config: Config[Any]) -> bool:
    """Whether hosts must keep the means of their features secret, because the course's privacy setting hides them."""
    shared = getattr(config.course, "privacy", "plain") != "plain"
    return not config.privacy.plain or (shared and config.partition.scheme == "own")


def _scaled(config: Config[Any], dataset: Dataset) -> Dataset:
    """Standardise the features if `data.standardise` is "auto" and they need it."""
    if config.data.standardise != "auto" or dataset.scaling is not None or hides_figures(config):
        return dataset
    return dataset.scaled(Scaling.needed(dataset.x, dataset.features, dataset.train_indices))


def _is_there(spec: DataSpec, seat: int) -> bool:
    source = _source_of(spec, seat)
    return source in SOURCES or names_function(source) or Path(source).expanduser().exists()


def _has_own(spec: DataSpec, seat: int, data: Any) -> bool:
    """Whether a seat that does not train may have other examples than the rest. `data`: see `of_files`."""
    if data is not None:
        return isinstance(data, Mapping) and seat in data
    return takes_seat(_source_of(spec, seat)) or ("{seat}" in spec.source and _is_there(spec, seat))
