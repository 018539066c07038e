"""Tries the proposals of `p2pfl init` on the data: leaves out those that are refused, and adds sizes that suit it."""

import math
import sys
import time
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from p2pfl.cli.init_options import InitOptions
from p2pfl.cli.init_proposals import ELECTED, ENDLESS, MASKED, PLAIN, SITES, Settings, tables_of, with_given
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, from_mapping, with_topology
from p2pfl.data.table_readers.decision import Decision
from p2pfl.errors import ConfigError, CourseError, LabelsNotClasses
from p2pfl.privacy.policy import MIN_ROWS

__all__ = ["fitting", "with_sizes"]

_OPTIONAL = ("course.", "train.", "metrics.")  # tables whose proposals an algorithm may refuse
_PATIENCE_SECONDS = 5
_FEW_ROWS = 2000  # of all sites
_REGRESSION_DECAY = 24  # for one row
_MEASURED = 3 * MIN_ROWS  # rows or persons that a site should hold out
_ASKED_FOR = ("course.name", ENDLESS.field, ELECTED.field)  # so they stay, whatever an algorithm refuses
_HOSTS = "The number of hosts. Hosts mask their updates where they can, which needs three sites with data."
_TASK = Decision("data.task", "regression", "The labels are numbers, so the model predicts a number.")


def fitting(settings: Settings, options: InitOptions) -> tuple[Settings, Setup, list[str]]:
    """Settings that can be run, their course, and notes about the data.

    A proposal for the training is left out if the algorithm refuses it. If the labels of arrays are numbers, the task
    is a regression.
    """
    whole = dict(settings)
    if options.nodes or "topology.file" not in settings:  # a file has its own number
        whole["topology.n"] = Decision("topology.n", options.nodes or _nodes(settings), _HOSTS)
    try:
        setup, notes = _prepared(with_topology(from_mapping(tables_of(whole))))
        return whole, setup, [*data_notes(setup), *setup.noise_warnings, *notes]
    except ConfigError as error:
        optional = [name for name, each in settings.items() if each.reason and name.startswith(_OPTIONAL)]
        if MASKED in settings.values() and _is_about(error, options.settings):  # no option silently costs the masks
            optional.remove(MASKED.field)
        refused = next((name for name in optional if name in error.settings and name not in _ASKED_FOR), None)
        numbers = isinstance(error, LabelsNotClasses) and "data.source" in settings and _TASK.field not in settings
        if refused is None and not numbers:
            raise
        kept = {name: each for name, each in settings.items() if name != refused}
        if refused and settings[refused] == MASKED:
            kept[refused] = replace(PLAIN, reason=f"Peers see single updates, as masked sums are refused:\n{error}")
    return fitting(kept if refused else settings | {_TASK.field: _TASK}, options)


def with_sizes(settings: Settings, setup: Setup, options: InitOptions) -> Settings:
    """Add the proposals that depend on the amount of data."""
    sizes: list[Decision] = []
    if options.epsilon is not None:
        if setup.shards and "train.lr" in settings:
            sizes.append(_rate_for_persons(settings["train.lr"], setup))
    elif setup.config.shape.result == "trees":
        sizes += _of_trees(setup.config)
    else:
        sizes += _of_batches(setup)
        if "train.lr" in settings:
            sizes += _of_decay(setup)
    return with_given(settings | {each.field: each for each in sizes}, options)


def _is_about(error: ConfigError, names: Collection[str]) -> bool:
    """Whether an error is about one of these settings, or about a table that has one."""
    return any(f"{name}.".startswith(f"{refused}.") for name in names for refused in error.settings)


def _nodes(settings: Settings) -> int:
    """The number of nodes: one for each file, or enough for masks, and a server if it does not train."""
    traits = ALGORITHMS[settings["course.name"].value].traits
    idle = traits is not None and traits.server and "course.server_trains" not in settings
    return (len(settings["data.files"].value) if "data.files" in settings else SITES) + idle


def _prepared(config: Config[Any]) -> tuple[Setup, list[str]]:
    """The simulation of a course. If one file has too few persons for all sites: the course of one, and a note."""
    try:
        return prepare(config), []
    except ConfigError:
        if config.data.files or not config.data.person:
            raise
    few = "this file has too few persons for a simulation to divide it; name a file for each site in data.files"
    return prepare(config, config.shape.seats - 1), [few]


def _of_trees(config: Config[Any]) -> list[Decision]:
    """The size of the trees in a course without noise, and more held-out rows if the table is small."""
    from p2pfl.course.tuning.tree_sizes import sizes_of, smallest_trees  # noqa: PLC0415 - loads the node

    setup = prepare(config, seat := config.shape.seats - 1)
    tenths = min(3, math.ceil(10 * _MEASURED / setup.tables[seat].units))
    start, reason = time.monotonic(), "On held-out rows of this table, no larger trees were clearly better."

    def trying(depth: int, bins: int) -> None:
        if time.monotonic() - start > _PATIENCE_SECONDS:
            sys.stderr.write(f"trying trees of depth {depth} with {bins} bins\n")

    try:
        depth, bins = smallest_trees(setup, trying)
    except CourseError:
        depth, bins = sizes_of(config.course)[0]
        reason = "This table has too few rows or classes to compare sizes."
    return [
        Decision("course.depth", depth, f"The fewer levels and bins, the fewer single rows the sums show.\n{reason}"),
        Decision("course.bins", bins, "Chosen with course.depth. The rows of all sites together may gain from more."),
        *[Decision("course.holdout", tenths / 10, "The table is small, and metrics need min_rows.")] * (tenths > 1),
    ]


def _rate_for_persons(rate: Decision, setup: Setup) -> Decision:
    """A higher learning rate if persons have several rows, because DP-SGD divides their gradients by the rows."""
    shards = setup.shards.values()
    times = round(sum(shard.stated for shard in shards) / sum(shard.units for shard in shards))
    reason = f"{rate.reason} It is {times} times the usual one, as a person has so many rows."
    return Decision(rate.field, round(rate.value * times, 6), reason) if times > 1 else rate


def _of_decay(setup: Setup) -> list[Decision]:
    """Weight decay for a regression on a small table, which a network would learn by heart."""
    config = setup.config
    rows = sum(map(len, setup.shards.values())) * (1 if config.data.files else config.shape.seats)
    if config.data.task != "regression" or not 0 < rows < _FEW_ROWS:
        return []
    decay = _REGRESSION_DECAY / rows
    reason = f"Keeps the network from learning about {rows:,} rows by heart. With twice as many, halve it."
    return [Decision("train.weight_decay", float(f"{min(0.1, decay):.1g}"), reason)]


def _of_batches(setup: Setup) -> list[Decision]:
    """Larger batches, if a few persons have all the rows of a round."""
    if not setup.kind.trains:
        return []
    train, visits = setup.config.train, Counter(setup.dataset.train.persons or ()).most_common(MIN_ROWS)
    size = math.ceil(sum(rows for _, rows in visits) / (train.steps or math.inf))
    reason = f"So large that the batches of a round have rows of {MIN_ROWS} persons, which min_rows asks for."
    return [Decision("train.batch_size", 1 << size.bit_length(), reason)] * (size > train.batch_size)
