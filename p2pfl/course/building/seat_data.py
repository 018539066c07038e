"""The training examples of every seat: a partition of one data set, or files of the seats' own."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from p2pfl.course.building.as_given import AsGiven, with_numbering_note
from p2pfl.course.building.cell_uses import listed_uses
from p2pfl.course.building.course_tests import joined_tests
from p2pfl.course.building.data_function import OwnDataError, takes_seat
from p2pfl.course.building.graph_data import (
    dealt_graphs,
    own_graphs,
    uses_graph,
    with_agreed_relations,
    with_stored_nodes,
)
from p2pfl.course.building.own_data import load_examples, load_of_seat, own_places
from p2pfl.course.building.own_ratings import as_stored, with_agreed_rows
from p2pfl.course.building.preparation import agreed_classes, scaled_alone, simulated, standardised_alone
from p2pfl.course.building.public_data import set_aside
from p2pfl.course.building.seats import (
    AlreadyRead,
    has_source,
    image_scale,
    pools_only_classes,
    pools_statistics,
    source_of_seat,
)
from p2pfl.course.config import Config, seat_tables
from p2pfl.course.stored_rows import stored_rows
from p2pfl.data.classes import united_classes
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.dealing import ids_left_out, natural_notes
from p2pfl.data.expected_schema import ExpectedSchema, kind_of, outline_of
from p2pfl.data.graphs.linked import propagated, settle
from p2pfl.data.input_comparison import absence_notes, check_inputs, difference_notes
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.row_history import UsedRows
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec, SiteSpec, is_common, names_function
from p2pfl.data.splitting.former_rows import with_former_parts, with_keys
from p2pfl.errors import ConfigError, require
from p2pfl.privacy.policy import MIN_ROWS
from p2pfl.rounds.open_seats import OpenSeats

__all__ = ["SeatData", "count_ids", "is_divided", "read_seats"]


@dataclass(frozen=True, slots=True)
class SeatData:
    """The data set that fits the model and that the server tests on, and the shard of each seat."""

    dataset: Dataset
    shards: Mapping[int, Shard] = field(default_factory=dict)
    tests: Mapping[int, Shard] = field(default_factory=dict)
    public: Tensor | None = None  # the rows of `dataset` that a share in data.public has set aside
    course_tests: tuple[Shard, ...] = ()  # the test rows of all sites, if they replace those of `dataset`


class _BySeat(Mapping[int, Shard]):
    """Shards by seat. Each is made when it is read."""

    def __init__(self, seats: Sequence[int], shards: Sequence[Shard]) -> None:
        self._seats = seats
        self._shards = shards
        # A range finds the place of a seat by itself. With a million seats, a list of them would cost memory.
        self._places = (
            None if isinstance(seats, range | OpenSeats) else {seat: place for place, seat in enumerate(seats)}
        )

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


def count_ids(config: Config[Any], data: Any) -> int:
    """The number of natural ids whose examples are dealt."""
    dataset, _ = _to_deal(config, None, data)
    return 0 if dataset.groups is None else len(torch.unique(dataset.groups[dataset.train_indices]))


def _to_deal(config: Config[Any], like: ExpectedSchema | None, data: Any) -> tuple[Dataset, Tensor | None]:
    """The data set that every host has, not scaled, and its public rows."""
    reading = _reading(config, None if like is None else like.kind)
    dataset = _as_before(load_examples(reading, config.seed, data), reading)
    dataset = AsGiven(config)(as_stored(config, dataset, like), None if like is None else like.kind)
    if config.partition.id_share < 1 and (ids := dataset.groups) is not None:
        require(dataset.edges is None, "partition.id_share is set, but a graph is dealt as a whole; leave it out")
        others = torch.from_numpy(ids_left_out(ids[dataset.train_indices].numpy(), config.partition, config.seed))
        train, test = (rows[~torch.isin(ids[rows], others)] for rows in (dataset.train_indices, dataset.test_indices))
        require(len(test) > 0, "partition.id_share leaves no test rows; raise it, or data.test_share")
        dataset = replace(dataset, train_indices=train, test_indices=test)
    return set_aside(config.data, dataset, config.seed)


def _dealt(config: Config[Any], seats: Sequence[int], like: ExpectedSchema | None, data: Any) -> SeatData:
    """Partition one data set, which every host has, among the seats."""
    dataset, public = _to_deal(config, like, data)
    if dataset.groups is not None:
        notes = natural_notes(dataset.groups[dataset.train_indices].numpy(), config.partition, len(seats))
        dataset = replace(dataset, notes=(*dataset.notes, *notes))
    dataset = standardised_alone(config, _compared(config, {0: dataset}, is_host=False)[0])
    places = own_places(config.partition, dataset, len(seats), config.seed)
    dataset = scaled_alone(config, dataset if like is None else like.fit(dataset, "this host"))
    dataset = with_numbering_note(config, dataset)
    if uses_graph(config, dataset):
        return _of_parts(config, *dealt_graphs(config, dataset, seats, places))
    dataset, spec = settle(dataset, config.data.hops, config.partition, len(seats), config.seed, places)
    shards = partition(dataset, spec, len(seats), config.seed, places)
    tests = partition_test(dataset, spec, shards, config.seed) if config.shape.clients_use_tests else []
    return SeatData(dataset, _BySeat(seats, shards), _BySeat(seats, tests) if tests else {}, public)


def read_seats(
    config: Config[Any], holders: Sequence[int], seat: int | None, like: ExpectedSchema | None, data: Any = None
) -> SeatData:
    """Partition one data set, or read the seats' own files. The whole training part of a file is its seat's shard.

    A host reads its own file only, and `like` describes the data of the course. If that is an outline, data that the
    sites prepare together stay as they are read. A simulation reads all files, starting with seat 0 if it has one, and
    prepares them as hosts do. `data`: the examples, if they are in memory; see `prepare`.
    """
    if config.partition.scheme != "own":
        return _dealt(config, holders, like, data)
    if seat is None and is_divided(config, data):
        return _divided(config, holders)
    datasets = _read(config, holders, seat, like, data)
    datasets = _compared(config, datasets, is_host=seat is not None)
    datasets = with_agreed_rows(config, datasets, like, is_host=seat is not None)
    if like is not None and like.kind.shape:
        datasets = {at: _with_depth_of(like.kind, dataset) for at, dataset in datasets.items()}
    if like is not None and like.outline:
        _outline(config, holders, datasets, like)
    else:
        if seat is None and like is None:
            like = _prepared_together(config, holders, datasets)
        _fit_all(config, datasets, like, alone=seat is not None)
    if uses_graph(config, next(iter(datasets.values()))):
        datasets = own_graphs(config, datasets, holders, complete=seat is None)
    else:
        datasets = {at: propagated(dataset, config.data.hops) for at, dataset in datasets.items()}
    found = _of_parts(config, next(iter(datasets.values())), {at: datasets[at] for at in datasets if at in holders})
    if seat is None and len(datasets) == len(found.shards):  # no server has brought test rows of its own
        return replace(found, course_tests=joined_tests(datasets.values()))
    return found


def _with_depth_of(kind: DataSchema, dataset: Dataset) -> Dataset:
    """Images count as deep if the course's description awaits their scale. So all sites add to that sum, or none."""
    return replace(dataset, has_deep_images=bool(kind.image_scale) and dataset.x.dim() == 4)


def _outline(config: Config[Any], holders: Sequence[int], datasets: dict[int, Dataset], like: ExpectedSchema) -> None:
    """Check a host's data against an outline. Without a sum, the host that gives the outline decides the scale."""
    first = next(iter(datasets.values()))
    only_classes = pools_only_classes(config, len(holders), first)
    if pools_statistics(config, len(holders), first) or (only_classes and like.kind.shape):
        replace(like, only_classes=only_classes).check(first, "this host")
    else:
        del first  # each data set is freed when its fitted copy replaces it
        _fit_all(config, datasets, None, alone=True, awaits_classes=only_classes)


def _prepared_together(
    config: Config[Any], holders: Sequence[int], datasets: dict[int, Dataset]
) -> ExpectedSchema | None:
    """The description on which hosts with these data would agree; None if the first of them decides."""
    if config.data.files and "unpooled-files" not in config.data.reading:
        # data.source may still name the default data
        config = replace(config, data=replace(config.data, source=config.data.files[0]))
    seat, first = next(iter(datasets.items()))
    only_classes = pools_only_classes(config, len(holders), first)
    if not (only_classes or pools_statistics(config, len(holders), first)):
        return None
    classes = [each.classes for each in datasets.values()]
    kind = replace(outline_of(first), image_scale=image_scale(config, first))
    outline = ExpectedSchema(kind, f"seat {seat}", outline=True, only_classes=only_classes)
    outline = replace(outline, further_classes=united_classes(outline.kind, classes))
    for at, dataset in datasets.items():
        outline.check(dataset, f"seat {at}")
    if only_classes:
        scaled = scaled_alone(config, standardised_alone(config, first))
        return ExpectedSchema(agreed_classes(outline_of(scaled), classes), f"seat {seat}")
    return simulated(config, first, [datasets[at] for at in holders])


def _compared(config: Config[Any], datasets: dict[int, Dataset], *, is_host: bool) -> dict[int, Dataset]:
    """The data with notes on the columns that expressions read. Raises ConfigError if seats code these differently.

    A host has only its own, which `ExpectedSchema` compares with the hub's.
    """
    inputs = {at: each.expression_inputs for at, each in datasets.items() if each.expression_inputs is not None}
    if not inputs:
        return datasets
    if is_host or not config.privacy.plain or len(inputs) == 1:
        notes = {at: each.own_notes() for at, each in inputs.items()}
    else:
        sites = [each.described(MIN_ROWS) for each in inputs.values()]
        check_inputs(sites)
        notes = {next(iter(inputs)): (*difference_notes(sites), *absence_notes(sites, MIN_ROWS))}
    return {at: replace(each, notes=(*each.notes, *notes.get(at, ()))) for at, each in datasets.items()}


def _of_parts(config: Config[Any], common: Dataset, parts: Mapping[int, Dataset]) -> SeatData:
    """The data of seats that each have a data set of their own."""
    tests = {at: part.test for at, part in parts.items()} if config.shape.clients_use_tests else {}
    return SeatData(common, {at: part.train for at, part in parts.items()}, tests)


def _read(
    config: Config[Any], holders: Sequence[int], seat: int | None, like: ExpectedSchema | None, data: Any
) -> dict[int, Dataset]:
    """The data of one seat or of all, not scaled. The columns of the first guide the reading of the others."""
    files, kind = config.data.files if seat is None else (), None if like is None else like.kind
    several = f"data.files has {len(files)} files, but {len(holders)} seats train"
    require(len(files) in (0, len(holders)), f"{several}; change topology.n, or name one file for each")
    sources, datasets = dict(zip(holders, files, strict=False)), {}
    as_given = AsGiven(config)

    def read(at: int) -> Dataset | None:
        nonlocal kind
        spec = replace(_reading(config, kind), source=sources.get(at, config.data.source))
        dataset = data.dataset if isinstance(data, AlreadyRead) else load_of_seat(spec, config.seed, at, data)
        where = "data" if data is not None else f"the function {config.data.source!r}"
        if dataset is not None:
            dataset = _as_before(dataset, spec)
            dataset = dataset if isinstance(data, AlreadyRead) else as_given(dataset, kind)
            datasets[at], kind = dataset, kind if kind is not None and kind.shape else kind_of(dataset)
        elif at in holders:
            raise ConfigError(f"{where} has no examples for seat {at}, which trains; give it some")
        return dataset

    if seat is not None and seat not in holders:
        none = f"data.source {config.data.source!r} returns None for seat {seat}"
        require(_of_server(read, seat) is not None, f"{none}; start this node with --without-data")
    elif seat is None and 0 not in holders and not seat_tables(config).has_data(0) and _has_own(config.data, 0, data):
        _of_server(read, 0)
    for at in holders if seat is None else (seat,):
        if at in holders:
            read(at)
    return datasets


def _as_before(dataset: Dataset, spec: DataSpec) -> Dataset:
    """The data of a host, in which the rows that its run has used keep their parts. Raises ConfigError."""
    if not isinstance(spec, SiteSpec) or spec.run_folder is None or is_common(spec.source):
        return dataset
    used = stored_rows(spec.run_folder) if spec.run_folder else UsedRows.empty()
    if dataset.drawn_rows:  # they are drawn anew, and a user's last item must stay in the test
        return with_keys(dataset)
    return with_former_parts(with_stored_nodes(dataset, spec.run_folder), used, spec.features)


def _reading(config: Config[Any], kind: DataSchema | None) -> DataSpec:
    """The table [data] for reading examples that are not scaled yet, and must fit a kind if one is given."""
    spec = replace(config.data, standardise=False)
    makes_clients = config.partition.scheme == "natural" or config.partition.by == "group"  # each needs test rows
    whole_groups = spec.groups_patients and config.privacy.plain and not makes_clients
    if config.privacy.per_example or whole_groups:
        site = spec if isinstance(spec, SiteSpec) else replace(SiteSpec.of(spec), first=kind is None)
        spec = replace(site, whole_groups=whole_groups)
        if config.privacy.per_example:
            spec = replace(spec, apart=True, by_place=config.partition.scheme == "own")
            # Elsewhere, the rows that are left decide the sizes of parts; see privacy_budgets.py.
            skips_gaps = spec.by_place and not config.partition.holdout and not spec.own.missing
            spec = replace(spec, uses=listed_uses(config, kind), skips_gaps=skips_gaps)
    if kind is None:
        return spec
    return replace(SiteSpec.of(spec, features=kind.features), unnamed_features=bool(kind.shape) and not kind.features)


def _fit_all(
    config: Config[Any],
    datasets: dict[int, Dataset],
    like: ExpectedSchema | None,
    *,
    alone: bool,
    awaits_classes: bool = False,
) -> None:
    """Fit each data set to `like`, or else to the first.

    `alone`: there is only that of this host. `awaits_classes`: the other sites have yet to name theirs.
    """
    classes = [each.classes for each in datasets.values()]
    for at, dataset in datasets.items():
        whose = "this host" if alone else f"seat {at}"
        found = dataset if like is not None and like.kind.rows else standardised_alone(config, dataset)
        found = (
            scaled_alone(config, found)
            if like is None
            else like.fit(with_agreed_relations(found, like.kind), whose, is_site=True)
        )
        if like is None:
            like = ExpectedSchema(kind_of(found), whose, further_classes=united_classes(outline_of(found), classes))
        datasets[at] = found if awaits_classes else with_numbering_note(config, found)


def is_divided(config: Config[Any], data: Any) -> bool:
    """Whether a simulation has a single file for sites that will each have their own."""
    spec = config.data
    single = "{seat}" not in spec.source and not is_common(spec.source) and not names_function(spec.source)
    return single and data is None and not spec.files and spec.prepare == "together"


def _divided(config: Config[Any], holders: Sequence[int]) -> SeatData:
    """Divide a single file among the seats at random."""
    datasets = _compared(config, _read(config, holders[:1], None, None, None), is_host=False)
    (dataset,) = datasets.values()
    like = simulated(config, dataset, [dataset]) if pools_statistics(config, len(holders), dataset) else None
    _fit_all(config, datasets, like, alone=True)
    (dataset,) = datasets.values()
    spec = replace(config.partition, scheme="iid")
    if "user" in dataset.ids and dataset.ids["user"].private:  # each site will have users of its own
        spec = replace(spec, scheme="natural", consistent=True)
    if uses_graph(config, dataset):
        return _of_parts(config, *dealt_graphs(replace(config, partition=spec), dataset, holders, None))
    dataset = propagated(dataset, config.data.hops)
    shards = partition(dataset, spec, len(holders), config.seed)
    tests: Sequence[Shard] = []
    if config.metrics.pooled and not spec.consistent:  # all rows, also those of classes that nobody trains on
        rows, count = dataset.test_indices, len(holders)
        units = torch.arange(len(rows)) if dataset.persons is None else dataset.persons[rows]
        turns = torch.unique(units, return_inverse=True)[1] % count
        tests = [Shard(dataset, rows[turns == at]) for at in range(count)]
    elif config.shape.clients_use_tests:
        tests = partition_test(dataset, spec, shards, config.seed)
    return SeatData(dataset, _BySeat(holders, shards), _BySeat(holders[: len(tests)], tests))


def _of_server(read: Callable[[int], Dataset | None], seat: int) -> Dataset | None:
    """The data of a seat that does not train. If a function of the user fails, the error says that it may have none."""
    try:
        return read(seat)
    except OwnDataError as error:
        mend = f"seat {seat} does not train; the function may return None for it"
        raise ConfigError(f"{error}; {mend}") from error


def _has_own(spec: DataSpec, seat: int, data: Any) -> bool:
    """Whether a seat that does not train may have other examples than the rest. `data`: see `read_seats`."""
    if data is not None:
        return isinstance(data, Mapping) and seat in data
    return takes_seat(source_of_seat(spec, seat)) or ("{seat}" in spec.source and has_source(spec, seat))
