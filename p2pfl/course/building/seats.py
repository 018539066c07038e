"""Derives the topology of a course, the seats that have examples, and the statistics that they share."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, TopologySpec, seat_tables, why_not_by_rows
from p2pfl.course.kinds import kind_of_algorithm
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.rating_ids import awaits_items, with_items
from p2pfl.data.schema import DataSchema, ImageScale, level_of
from p2pfl.data.specs import DataSpec, hub_folder, is_common, names_function
from p2pfl.errors import ConfigError, require
from p2pfl.rounds.open_seats import OpenSeats
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.topology.graph import OPEN, Topology
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from p2pfl.data.dataset import Dataset

__all__ = [
    "AlreadyRead", "build_topology", "has_source", "hides_statistics", "image_scale", "is_as_read", "may_pool",
    "pools", "pools_only_classes", "pools_statistics", "settled", "source_of_seat", "told_kind", "training_seats",
    "trains_in_part", "why_without_data",
]  # fmt: skip

_FLAT_MODELS = ("logistic", "mlp")
_IMAGE_MODELS = (*_FLAT_MODELS, "cnn", "resnet8", "resnet18")
_MOST_PIXELS = 64 * 64  # with a scale of their own; the description that all hosts get has two numbers for each


def build_topology(config: Config[Any]) -> Schedule:
    """The graph of a course. Raises ConfigError if the algorithm cannot run on it."""
    spec, course = config.topology, ALGORITHMS[config.course.name]
    if spec.open and course.traits is not None and not course.traits.server:
        return Topology(((),) * spec.n, family=OPEN)
    topology = spec.schedule(course.family)
    if spec.file:
        sentence = f"topology.n is {spec.n}, and the file {spec.file!r} has {topology.n} seats; leave n out"
        require(spec.n in (TopologySpec().n, topology.n), sentence)
    if problem := course.needs(topology.union):
        raise ConfigError(f"topology: {course.name} cannot run on {topology!r}: {problem}")
    if config.shape.settings.gossips_by_rows and (problem := why_not_by_rows(config, topology)):
        raise ConfigError(f"course.weights is 'examples', but {problem}")
    sentence = f"topology.n is {topology.n}, which leaves {course.name} without a node that has examples; raise it"
    require(len(course.learners(topology.union)) > 0, sentence)
    return topology


@dataclass(frozen=True, slots=True)
class AlreadyRead:
    """The data of a host as they were read for an outline. They stand in for its file."""

    dataset: Dataset


def trains_in_part(config: Config[Any]) -> bool:
    """Whether a part of the model stays at each client, so that the model of the server lacks it."""
    traits = ALGORITHMS[config.course.name].traits
    private = bool(config.shape.settings.private)
    return traits is not None and traits.server and (private or not traits.whole)


def training_seats(config: Config[Any], topology: Topology) -> Sequence[int]:
    """The seats that have examples. Those of a course that can grow include every seat beyond `topology.n`."""
    seats = ALGORITHMS[config.course.name].holders(topology, config.course)
    return OpenSeats(range(seats[0], topology.n)) if config.topology.open or config.shape.can_grow else seats


def source_of_seat(spec: DataSpec, seat: int) -> str:
    """The data source of one seat, with `{seat}` replaced by its number."""
    return spec.source.replace("{seat}", str(seat))


def why_without_data(config: Config[Any], holders: Sequence[int], seat: int, *, chosen: bool) -> str:
    """Return why a host starts without data, or an empty text if it has data.

    Either its user has `chosen` so, or its file does not exist. `holders`: the seats that have examples. Raises
    ConfigError if the course needs examples in this seat.
    """
    absent = config.partition.scheme == "own" and not has_source(config.data, seat)
    if not chosen and (not absent or seat in holders):  # reading the missing file raises a clear error later
        return ""
    why = "--without-data is given" if chosen else f"{source_of_seat(config.data, seat)} does not exist on this host"
    trains = f"{why}, but seat {seat} of the course trains; give this node examples with --data.source"
    require(seat not in holders and ALGORITHMS[config.course.name].party_model is None, trains)
    evaluate = config.shape.settings.evaluate
    tests = f"{why}, but course.evaluate is {evaluate!r}, which tests the model on this node; set it to 'clients'"
    require(evaluate in ("clients", "none"), f"{tests}, or give this node examples with --data.source")
    return why


def told_kind(config: Config[Any], dataset: Dataset) -> DataSchema:
    """The description of the data that other hosts receive.

    It leaves out the mean of ratings where the course hides such statistics. Where one data set is partitioned, every
    host with data can scale them by itself, so hosts of `data.prepare = "alone"` get no statistics.
    """
    kind = replace(kind_of(dataset), level=0.0) if hides_statistics(config) else kind_of(dataset)
    if kind.items is not None:
        kind = with_items(kind, config.data, kind.items)
    told = config.partition.scheme == "own" or config.data.prepare == "together"
    return kind if told else replace(kind, scaling=None)


def settled(config: Config[Any], dataset: Dataset | None, *, blank: bool) -> Config[Any]:
    """The course as the hub passes it on, without what its data do not need.

    `data.standardise` stays "auto" only if other hosts have to scale. A host without data (`blank`) cannot decide this
    where one data set is partitioned. A course on tables has no `dataset`.
    """
    if seat_tables(config).varied:  # the tables of [nodes] inherit the settings
        return config
    data, unknown = config.data, blank and config.partition.scheme != "own"
    if data.standardise == "auto" and not (unknown or (dataset and (dataset.scaling or dataset.label_scale))):
        data = replace(data, standardise=False)
    together = dataset and (dataset.pooled_rows or dataset.label_scale)
    return replace(config, data=data if together else replace(data, prepare="alone"))


def has_source(spec: DataSpec, seat: int) -> bool:
    """Whether the data source of a seat exists on this host."""
    source = source_of_seat(spec, seat)
    return is_common(source) or names_function(source) or (hub_folder(source) or Path(source).expanduser()).exists()


def hides_statistics(config: Config[Any]) -> bool:
    """Whether a host must keep the means of its own features secret, because the course's privacy hides them."""
    shared = config.shape.settings.has_secure_sums
    return not config.privacy.plain or (shared and config.partition.scheme == "own")


def may_pool(config: Config[Any], sites: int) -> bool:
    """Whether so many sites prepare their data together, if the data need it. A hidden sum needs enough of them."""
    data = config.data
    own = config.partition.scheme == "own" and kind_of_algorithm(ALGORITHMS[config.course.name]).trains
    possible = config.privacy.plain and (sites >= FEWEST_MASKED or not hides_statistics(config))
    own = own and not seat_tables(config).with_data
    return own and possible and data.prepare == "together" and not is_common(data.source) and not data.ranges


def pools(config: Config[Any], sites: int, dataset: Dataset) -> bool:
    """Whether so many sites prepare such data together."""
    return pools_statistics(config, sites, dataset) or pools_only_classes(config, sites, dataset)


def pools_only_classes(config: Config[Any], sites: int, dataset: Dataset) -> bool:
    """Whether so many sites agree on the classes or items of such data, and need no sum. Lists make that needless."""
    has_own_classes = bool(dataset.classes) and not config.data.labels
    has_own_items = awaits_items(dataset) and not dataset.ids["item"].shared and not seat_tables(config).varied
    return (
        (has_own_classes or has_own_items) and may_pool(config, sites) and not pools_statistics(config, sites, dataset)
    )


def is_as_read(dataset: Dataset) -> bool:
    """Whether data that were prepared for an outline can stand in for their file. A graph has been changed."""
    is_graph = dataset.edges is not None or bool(level_of(kind_of(dataset).fields))
    return not is_graph and dataset.scaling is None and dataset.standardised is None


def pools_statistics(config: Config[Any], sites: int, dataset: Dataset) -> bool:
    """Whether so many sites prepare such data by a sum: tables, and numbers or images that may need a scale."""
    if not may_pool(config, sites) or not dataset.x.is_floating_point() or dataset.edges is not None:
        return False
    needs = config.data.standardise == "auto" and (dataset.x.dim() == 2 or dataset.y.is_floating_point())
    return bool(dataset.columns) or config.data.standardise is True or needs or bool(image_scale(config, dataset))


def image_scale(config: Config[Any], dataset: Dataset) -> ImageScale:
    """The scale for images with more than 8 bits, whose contrasts may be a thousandth of their range.

    A model that takes pixels as the columns of a table gets each scaled by itself, unless pixels are moved later.
    """
    if not dataset.has_deep_images or config.data.standardise != "auto" or config.model.name not in _IMAGE_MODELS:
        return ""
    are_moved = bool(config.data.augment) or config.partition.shift != "none" or config.data.task == "contrastive"
    by_pixel = config.model.name in _FLAT_MODELS and not are_moved and dataset.x[0].numel() <= _MOST_PIXELS
    return "pixel" if by_pixel else "channel"
