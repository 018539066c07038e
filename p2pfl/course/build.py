"""Builds what a course file describes. Only a course that trains a model loads torch."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from p2pfl.compute.modes import default_modes
from p2pfl.course.building.seats import AlreadyRead, build_topology, training_seats
from p2pfl.course.building.setup import Setup, with_budgets
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, check_config, seat_tables, with_declared_settings, with_settled_weights
from p2pfl.course.kinds import kind_of_algorithm
from p2pfl.course.shape import OWN_MODEL
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import ConfigError, require
from p2pfl.topology.schedule import Schedule

__all__ = ["Setup", "check_without_data", "prepare", "with_natural_clients"]


@default_modes()
def prepare(
    config: Config[Any],
    seat: int | None = None,
    like: ExpectedSchema | None = None,
    *,
    blank: bool = False,
    data: Any = None,
) -> Setup:
    """Load the data, and build the model and the topology. `seat`: the seat of this host; None: a simulation of all.

    `like`: the columns and classes that the other hosts have, and this host needs, too. `blank`: this host has no data.
    `data`: examples in memory, instead of those of `data.source`: everything that a function there may return (see
    docs/how-to/data.md). With `partition.scheme = "own"`, a dict from seats to such examples.

    Raises UserError if the configuration cannot work.
    """
    config = with_settled_weights(with_declared_settings(config))
    check_config(config)
    require(
        config.model.name != OWN_MODEL,
        f"model.name is {OWN_MODEL!r}, so each site's script brings the model and the data; start the scripts, for "
        "example with p2pfl launch 3 train.py, or name a model",
    )
    if data is not None and not isinstance(data, AlreadyRead):
        config = replace(config, data=replace(config.data, source="in memory"))
    course = ALGORITHMS[config.course.name]
    topology = build_topology(config)
    if kind_of_algorithm(course).trains:
        setup = built_setup(config, topology, seat, like, blank=blank, data=data)
    else:
        from p2pfl.course.building.table_course import table_setup  # noqa: PLC0415 - a training needs none of it

        setup = table_setup(config, topology, seat, data)
    if seat is None and like is None and setup.kind.shares_model:  # among hosts, the hub decides
        from p2pfl.course.building.trained_start import is_trained_on_raw_data  # noqa: PLC0415 - loads torch

        if is_trained_on_raw_data(setup):
            return prepare(replace(config, data=replace(config.data, standardise=False)), data=data)
    if "wrapped-names" in config.data.reading and setup.kind.shares_model:
        setup = _with_wrapped_names(setup)
    setup = setup if setup.parts else with_budgets(setup)
    setup.check()
    return setup


def _with_wrapped_names(setup: Setup) -> Setup:
    from p2pfl.learn.formats.wrapped_names import former_model  # noqa: PLC0415 - loads torch

    former = cache(former_model)  # seats that share a model must go on sharing one
    variants = None if setup.variants is None else setup.variants.with_models(former)
    return replace(setup, model=former(setup.model), variants=variants)


def with_natural_clients(config: Config[Any], written: Mapping[str, Any], data: Any = None) -> Config[Any]:
    """The course with the `topology.n` that its ids need, unless the user has `written` one. Raises ConfigError."""
    if config.topology.file or "n" in written.get("topology", ()):
        return config
    if config.shape.kind.trains:
        from p2pfl.course.building.seat_data import count_ids  # noqa: PLC0415 - loads torch
    else:
        from p2pfl.course.building.site_tables import count_ids  # noqa: PLC0415 - loads the engine for tables
    if not (ids := count_ids(config, data)):
        return config  # `prepare` says that the data have none
    nodes, tables, why = ids, seat_tables(config), ""
    while nodes <= 2 * ids + 1:  # servers come on top
        try:
            sized = replace(config, topology=replace(config.topology, n=nodes))
            seats = training_seats(sized, build_topology(sized).union)
        except ConfigError as error:
            nodes, why = nodes + 1, why or f" ({error})"
            continue
        lacking = ids - sum(not tables.has_data(seat) for seat in seats)
        if not lacking:
            return sized
        if lacking < 0:
            break
        nodes += lacking
    raise ConfigError(
        f"topology.n is missing, and this topology cannot have a client for each of {ids} ids{why}; set it"
    )


def check_without_data(config: Config[Any]) -> None:
    """Raise the UserError with which `prepare` refuses a course whatever its data are. It builds no model."""
    check_config(config := with_declared_settings(config))
    kind = kind_of_algorithm(ALGORITHMS[config.course.name])
    seats = training_seats(config, build_topology(config).union)
    if kind.trains:
        _check_seats(config, seats)
    if kind.shares_model:
        from p2pfl.learn.model_building import check_names  # noqa: PLC0415 - loads torch
        from p2pfl.learn.training.optimizers import check_optimizer  # noqa: PLC0415 - the same

        check_names(config.model)
        for train in config.shape.trains.different:
            check_optimizer(train)


def _check_seats(config: Config[Any], seats: Sequence[int]) -> None:
    for group, members in config.metrics.groups.items():
        for at in members:
            require(at in seats, f"metrics.groups: {group} has seat {at}, which holds no examples; leave it out")
    config.shape.trains.check(seats)


def built_setup(
    config: Config[Any], topology: Schedule, seat: int | None, like: ExpectedSchema | None, *, blank: bool, data: Any
) -> Setup:
    """Read the examples and build the model of a course that trains; see `prepare`."""
    from p2pfl.course.building.horizontal import by_examples  # noqa: PLC0415 - loads torch
    from p2pfl.course.building.vertical import by_columns  # noqa: PLC0415 - loads torch

    course = ALGORITHMS[config.course.name]
    _check_seats(config, training_seats(config, topology.union))
    if course.party_model is not None:
        return by_columns(config, course, topology, seat, data)
    return by_examples(config, topology, seat, like, blank=blank, data=data)
