"""The table `[nodes]` of a course file: other training settings, data or models for some seats.

    [nodes.3.train]           # seat 3; "1-4" and "1,3,5-8" name several seats, and "north" a group of metrics.groups
    epochs = 1

This module does not need torch.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

import msgspec

from p2pfl.errors import ConfigError, require
from p2pfl.learn.specs import TrainSpec

__all__ = [
    "OF_HOSTS", "HostTrain", "NodeSpec", "SeatTables", "TrainSpecs", "as_options", "check_allowance",
    "check_host_train", "model_table",
]  # fmt: skip

Seats = tuple[range, ...]
Groups = Mapping[str, Sequence[int]]
HostTrain = Mapping[str, int | float]
"""The values of [train] that one host sets for itself."""
OF_HOSTS = ("accumulate", "batch_size", "epochs", "lr", "steps", "within_seconds")
"""The settings of [train] that a course can leave to its hosts."""


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The table [nodes.SEATS] of a course file."""

    train: dict[str, Any] = field(default_factory=dict)
    """Values that replace those of [train] for these seats."""
    data: dict[str, Any] = field(default_factory=dict)
    """Values that replace those of [data]. These seats then have a task of their own."""
    model: dict[str, Any] = field(default_factory=dict)
    """Values that replace those of [model]. With another `name`, the other settings of [model] do not apply."""


def check_allowance(allowed: Sequence[str]) -> None:
    """Raise ConfigError unless `course.hosts_may_set` can have these names."""
    for name in allowed:
        require(name in OF_HOSTS, f"course.hosts_may_set has {name!r}; it can have {', '.join(OF_HOSTS)}")


def check_host_train(own: HostTrain, allowed: Sequence[str]) -> None:
    """Raise ConfigError unless a host may train with these values. `allowed`: course.hosts_may_set."""
    for name, value in own.items():
        require(name in OF_HOSTS, "a setting of this host is not known; install the same p2pfl on both hosts")
        given = as_options({name: value})
        mend = f"leave it out, or ask the hub to add {name!r} to course.hosts_may_set"
        require(name in allowed, f"{given} is given, but the course does not let hosts set it; {mend}")
        require(math.isfinite(value), f"{given} is given; it must be a finite number")
    try:
        msgspec.convert(own, TrainSpec, strict=True)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{as_options(own)} is not valid: {error}") from error


def as_options(own: HostTrain) -> str:
    """A host's own values as its command line has them.

    >>> as_options({"batch_size": 8, "lr": 0.5})
    '--train.batch-size 8 --train.lr 0.5'
    """
    return " ".join(f"--train.{name.replace('_', '-')} {value}" for name, value in own.items())


def model_table(general: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """The table [model] of seats that have these values in [nodes].

    >>> model_table({"name": "mlp", "hidden": [8], "start": "runs/a"}, {"name": "logistic"})
    {'name': 'logistic'}
    """
    same = own.get("name", general["name"]) == general["name"]
    return {name: value for name, value in general.items() if name == "wire" or (same and name != "start")} | dict(own)


@dataclass(frozen=True, slots=True)
class SeatTables:
    """The tables of [nodes] that give seats their own data or model."""

    varied: Mapping[str, Seats] = field(default_factory=dict)
    """The seats of each, by its name."""
    with_data: frozenset[str] = frozenset()
    other_tasks: frozenset[str] = frozenset()
    """The tables with their own data or loss. Their metrics must not be averaged with those of others."""

    @classmethod
    def of(cls, nodes: Mapping[str, NodeSpec], groups: Groups) -> SeatTables:
        """From the tables [nodes] and [metrics.groups]. Raises ConfigError if seats cannot be read."""
        varied = {name: _seats_of(name, groups) for name, node in nodes.items() if node.data or node.model}
        for name, seats in varied.items():
            require(bool(seats), f"nodes.{name} has no seats, because this group is empty; leave it out")
        with_data = frozenset(name for name in varied if nodes[name].data)
        return cls(varied, with_data, with_data.union(name for name in varied if "loss" in nodes[name].model))

    def name_of(self, seat: int) -> str:
        """The name of a seat's table; empty if it has the general data and model."""
        return next((name for name, seats in self.varied.items() if any(seat in some for some in seats)), "")

    def has_data(self, seat: int) -> bool:
        """Whether a seat has its own table for data."""
        return self.name_of(seat) in self.with_data

    def suffixes(self, seat: int) -> tuple[str, ...]:
        """The endings of the metrics that a seat counts for: none for the general task, and `@TABLE` for its table."""
        if not (name := self.name_of(seat)):
            return ("",)
        return (f"@{name}",) if name in self.other_tasks else ("", f"@{name}")


@dataclass(frozen=True, slots=True)
class TrainSpecs:
    """The training settings of each seat."""

    general: TrainSpec
    others: Mapping[str, tuple[Seats, TrainSpec]] = field(default_factory=dict)
    """Seats and settings, by the name of their table."""

    @classmethod
    def of(cls, train: TrainSpec, nodes: Mapping[str, NodeSpec], groups: Groups) -> TrainSpecs:
        """From the tables [train], [nodes] and [metrics.groups].

        Raises ConfigError if seats cannot be read, or if two tables name the same seat.
        """
        others = {}
        for name, node in nodes.items():
            own = msgspec.convert({**msgspec.to_builtins(train), **node.train}, TrainSpec, strict=True)
            others[name] = (_seats_of(name, groups), own)
        for (name, (seats, _)), (other, (more, _)) in combinations(others.items(), 2):
            both = {max(a.start, b.start) for a in seats for b in more if a.start < b.stop and b.start < a.stop}
            require(
                not both, f"nodes.{name} and nodes.{other} both have seat {min(both, default=0)}; leave it out of one"
            )
        return cls(train, others)

    @property
    def different(self) -> tuple[TrainSpec, ...]:
        """All different training settings."""
        return self.general, *(own for _, own in self.others.values())

    def check(self, holders: Sequence[int]) -> None:
        """Raises ConfigError if a table has a seat that is not in `holders`, the seats with examples."""
        held = holders if isinstance(holders, range) else frozenset(holders)
        for name, (seats, _) in self.others.items():
            idle = next((seat for some in seats for seat in some if seat not in held), None)
            require(idle is None, f"nodes.{name} has seat {idle}, which holds no examples; leave it out")

    def __getitem__(self, seat: int) -> TrainSpec:
        found = (own for seats, own in self.others.values() if any(seat in some for some in seats))
        return next(found, self.general)


def _seats_of(name: str, groups: Groups) -> Seats:
    """The seats that a table of [nodes] applies to."""
    if name in groups:
        return tuple(range(seat, seat + 1) for seat in groups[name])
    parts = [re.fullmatch(r"(\d+)(?:-(\d+))?", part.strip(), re.ASCII) for part in name.split(",")]
    spans = [(int(part[1]), int(part[2] or part[1])) for part in parts if part is not None]
    known = len(spans) == len(parts) and all(first <= last for first, last in spans)
    require(
        known, f"nodes.{name} names no seats; write a seat, as in [nodes.3.train], 1-4, or a group of metrics.groups"
    )
    return tuple(range(first, last + 1) for first, last in spans)
