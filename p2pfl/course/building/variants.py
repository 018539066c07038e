"""Prepares the seats that have data or a model of their own, by the tables [nodes.SEATS.data] and [nodes.SEATS.model].

Every node builds the general model, that of [model] for [data]. The tensors that a seat shares must have the names and
shapes that they have there, and they start with the same numbers.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any

import torch

from p2pfl.course.building.seat_data import SeatData, is_divided, read_seats
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, config_of, seat_tables
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.names import listed
from p2pfl.data.schema import is_withheld
from p2pfl.errors import ConfigError, require
from p2pfl.learn.evaluation.metrics import check_metrics
from p2pfl.learn.model import Model
from p2pfl.learn.subset import Pieces, matching
from p2pfl.learn.tensor_kinds import tensors_of
from p2pfl.modules.paths import tensor_paths
from p2pfl.rounds.learner import Variety

__all__ = ["SeatVariants", "Variant", "read_variants", "suitable_metrics", "variants_of"]

Builder = Callable[[Config[Any], Dataset], Model]


@dataclass(frozen=True, slots=True, eq=False)
class Variant:
    """The course as some seats see it, with their data and their model."""

    config: Config[Any]
    dataset: Dataset
    model: Model
    variety: Variety


@dataclass(frozen=True, slots=True)
class SeatVariants:
    """The general variant of a course, and the others by seat. A host has only those that it needs."""

    general: Variant
    seats: Mapping[int, Variant]
    patterns: tuple[str, ...]
    """All of `course.private`. A variant has only those that match a tensor of its model."""

    def __getitem__(self, seat: int) -> Variant:
        return self.seats.get(seat, self.general)

    def of(self, seat: int | None) -> Variant:
        """The variant of a seat; the general one for None."""
        return self.general if seat is None else self[seat]

    @property
    def different(self) -> list[Variant]:
        """Each variant once."""
        return [self.general, *dict.fromkeys(self.seats.values())]

    @property
    def unmatched(self) -> list[str]:
        """The patterns that match no tensor of any variant."""
        layouts = [each.model.layout for each in self.different]
        return [pattern for pattern in self.patterns if not any(matching(layout, [pattern]) for layout in layouts)]

    def with_models(self, change: Callable[[Model], Model]) -> SeatVariants:
        """The variants with other models, whose vectors may lack some tensors. `change` must cache its results."""
        models = {seat: change(model) for seat, model in self.general.variety.models.items()}
        changed = {}
        for old in self.different:
            model = change(old.model)
            shared = Pieces(model.layout, old.variety.shared.names & {entry.name for entry in model.layout.entries})
            variety = replace(old.variety, shared=shared, general=change(self.general.model), models=models)
            changed[old] = replace(old, model=model, variety=variety)
        return replace(self, general=changed[self.general], seats={at: changed[old] for at, old in self.seats.items()})

    def notes(self) -> list[str]:
        """A note for each pattern of `course.private` that matches nothing on this host."""
        none = "which matches no tensor of the models on this host"
        return [f"course.private has {pattern!r}, {none}" for pattern in self.unmatched]


def read_variants(
    config: Config[Any],
    holders: Sequence[int],
    build: Builder,
    host: tuple[int | None, ExpectedSchema | None, bool],
    data: Any,
) -> tuple[SeatVariants, SeatData]:
    """Read the data of the seats, and build their models. Raises ConfigError if the shared tensors do not agree.

    `host`: the arguments `seat`, `like` and `blank` of `prepare`.
    """
    (seat, like, blank), tables = host, seat_tables(config)
    plain = [at for at in holders if not tables.has_data(at)]
    everywhere = "every seat has its own data in [nodes], but [data] must describe those of at least one"
    require(bool(plain), f"{everywhere}; move the settings of one table there")
    apart = seat is not None and tables.has_data(seat)
    if like is not None and (blank or (apart and like.kind.shape)):
        common = SeatData(like.blank())
    else:
        common = read_seats(config, plain, plain[0] if apart else seat, None if apart else like, data)
    shards, tests = ({}, {}) if apart else (dict(common.shards), dict(common.tests))
    maker = _Maker(config, build)
    general = maker.variant(config, common.dataset)
    seats: dict[int, Variant] = {}
    for name in tables.varied:
        members = [at for at in holders if tables.name_of(at) == name]
        own = config_of(config, members[0])
        with _blaming(name):
            if name not in tables.with_data:
                if seat is None or seat in members or (seat not in holders and maker.has_all_models):
                    seats |= dict.fromkeys(members, maker.variant(own, common.dataset, general))
                continue
            given = data if config.partition.scheme == "own" or "source" not in config.nodes[name].data else None
            for found in _own_data(own, members, seat, given):
                seats |= dict.fromkeys(found.shards, maker.variant(own, found.dataset, general))
                shards |= found.shards
                tests |= found.tests
    variants = SeatVariants(general, seats, config.shape.settings.private)
    _check_all(config, variants, whole=seat is None)
    maker.models.update(
        {at: variants[at].model for at in holders if seat is None or at in seats or not tables.name_of(at)}
    )
    ordered: dict[int, Shard] = dict(sorted(shards.items()))
    dataset = (general if seat is None else variants[seat]).dataset
    return variants, SeatData(dataset, ordered, tests, common.public, common.course_tests)


def variants_of(config: Config[Any], build: Builder, general: Dataset, datasets: Mapping[int, Dataset]) -> SeatVariants:
    """The variants of seats whose data give the private tensors shapes of their own. Raises ConfigError."""
    maker = _Maker(config, build)
    common = maker.variant(config, general)
    seats = {at: maker.variant(config, dataset, common) for at, dataset in datasets.items()}
    variants = SeatVariants(common, seats, config.shape.settings.private)
    _check_all(config, variants, whole=True)
    maker.models.update({at: variant.model for at, variant in seats.items()})
    return variants


def _own_data(config: Config[Any], members: Sequence[int], seat: int | None, data: Any) -> Iterator[SeatData]:
    """The data of one table. They are partitioned among its seats, or each seat reads and prepares its own file."""
    if seat is not None and seat not in members:
        return
    if config.partition.scheme != "own" or (seat is None and len(members) > 1 and is_divided(config, data)):
        yield read_seats(config, members, None, None, data)
    else:
        yield from (read_seats(config, [at], at, None, data) for at in members if seat in (None, at))


@contextmanager
def _blaming(name: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        error.args = (f"nodes.{name}: {error}",)
        raise


@dataclass(frozen=True, slots=True)
class _Maker:
    """Builds the variants of one course."""

    whole: Config[Any]
    build: Builder
    models: dict[int, Model] = field(default_factory=dict)

    @property
    def has_all_models(self) -> bool:
        """Whether the server needs the model of each client."""
        traits = ALGORITHMS[self.whole.course.name].traits
        return traits is not None and traits.needs_each_update

    def variant(self, own: Config[Any], dataset: Dataset, general: Variant | None = None) -> Variant:
        """The variant with the tables `own` of the course."""
        metrics = suitable_metrics(own.metrics.own, dataset)
        own = replace(own, metrics=replace(own.metrics, own=metrics))
        model = self.build(own, dataset)
        if patterns := tuple(each for each in own.shape.settings.private if matching(model.layout, [each])):
            own = replace(own, course=replace(own.course, private=patterns))
        shared = self._shared(model, own)
        pieces = Pieces(model.layout, shared)
        if general is not None:
            _compare(model, shared, general.model, self._shared(general.model, general.config), own)
            _compare_data(dataset, general.dataset, model, shared)
            first = pieces.put(model.initial, general.variety.shared.take(general.model.initial))
            model.initial.copy_(first)
        alike = general is None or _same_classes(dataset, general.dataset)
        variety = Variety(seat_tables(self.whole), pieces, general.model if general else model, self.models, alike)
        return Variant(own, dataset, model, variety)

    def _shared(self, model: Model, config: Config[Any]) -> frozenset[str]:
        names = frozenset(entry.name for entry in model.layout.entries)
        traits = ALGORITHMS[config.course.name].traits
        if traits is not None and traits.kept is not None:
            return names.difference(traits.kept(model, config.course))
        return names - matching(model.layout, config.shape.settings.private)


def suitable_metrics(names: Sequence[str], dataset: Dataset) -> tuple[str, ...]:
    """Those of `metrics.own` that can be measured on these data. A function of the user suits all data."""
    return tuple(name for name in names if _suits(name, dataset))


def _suits(metric: str, dataset: Dataset) -> bool:
    try:
        check_metrics((metric,), dataset)
    except ConfigError:
        if ":" in metric:
            raise
        return False
    return True


def _compare(model: Model, shared: frozenset[str], general: Model, common: frozenset[str], config: Config[Any]) -> None:
    """Raise ConfigError if the shared tensors of a model are not those of the general one."""
    ours = {name: rest for name, *rest in model.layout.schema if name in shared}
    theirs = {name: rest for name, *rest in general.layout.schema if name in common}
    patterns, can_keep = config.shape.settings.private, config.shape.settings.can_keep_tensors
    mend = "add it to course.private" if can_keep else "take an algorithm with course.private, like fedper"
    for name in (*ours, *theirs):
        if name not in ours or name not in theirs:
            whose = "these seats" if name in ours else "[model]"
            raise ConfigError(f"only the model of {whose} shares the tensor {name!r}; {mend}")
        shapes = f"the shared tensor {name!r} has shape {ours[name][0]} here, and {theirs[name][0]} in [model]"
        require(ours[name][0] == theirs[name][0], f"{shapes}; {mend}")
        order = f"the shared tensor {name!r} is stored in another order than in [model], because a forward calls view"
        require(ours[name] == theirs[name], f"{order}; call reshape instead")
    for name, other in zip(ours, theirs, strict=True):
        order = f"the shared tensor {name!r} comes before {other!r} here, and after it in [model]"
        require(name == other, f"{order}; declare the shared layers in the same order")
    frozen = {each.name: each.tensor for each in tensors_of(general.module) if each.kind == "constant"}
    paths = tensor_paths(model.module)
    for each in tensors_of(model.module) if shared else ():
        kept = any(fnmatchcase(name, pattern) for name in (each.name, paths[each.name]) for pattern in patterns or ())
        if each.kind == "constant" and each.is_parameter and each.name in frozen and not kept:
            differs = f"the frozen tensor {each.name!r} differs from that of [model]"
            require(torch.equal(each.tensor, frozen[each.name]), f"{differs}; load the same weights in both")


def _same_classes(dataset: Dataset, general: Dataset) -> bool:
    pairs = zip(dataset.classes, general.classes, strict=False)
    return len(dataset.classes) == len(general.classes) and all(a == b or is_withheld(b) for a, b in pairs)


def _compare_data(dataset: Dataset, general: Dataset, model: Model, shared: frozenset[str]) -> None:
    """Raise ConfigError if a whole model is shared, but its inputs or outputs mean something else than in [data]."""
    if len(shared) == len(model.layout.entries):
        classes = f"the classes are {listed(dataset.classes)} here, and {listed(general.classes)} in [data]"
        require(_same_classes(dataset, general), f"{classes}; set data.labels, or keep the head private, as in fedper")
    own, theirs = (each.features or tuple(each.column_order.splitlines()) for each in (dataset, general))
    if shared and own != theirs and sorted(own) == sorted(theirs):
        raise ConfigError("the columns are those of [data] in another order; give the file the same order")


def _check_all(config: Config[Any], variants: SeatVariants, *, whole: bool) -> None:
    """Raise ConfigError for a metric or a private pattern that no seat can use. `whole`: all variants are here."""
    for name in config.metrics.own if whole else ():
        if not any(name in each.config.metrics.own for each in variants.different):
            check_metrics((name,), variants.general.dataset)
    if whole or not any(node.model for node in config.nodes.values()):
        for pattern in variants.unmatched:
            names = ", ".join(entry.name for entry in variants.general.model.layout.entries)
            raise ConfigError(f"course.private has {pattern!r}, which matches no tensor; [model] has {names}")
