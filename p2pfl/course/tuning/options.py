"""Parses `--over NAME=VALUES` of `p2pfl tune`, and makes the configuration of each trial."""

import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from p2pfl.course.config import Config, from_mapping, given_tables, with_settings, with_topology
from p2pfl.course.graph_seed import with_graph_seed
from p2pfl.course.tuning.space import Choices, Point, Range, Space
from p2pfl.errors import require
from p2pfl.learn.import_path import load_callable
from p2pfl.rounds.common_settings import value_at
from p2pfl.system.declarations import signature_of

__all__ = ["Variants", "read_over"]

_FIRST = ("course.name", "world.profile")
"""Settings that change the defaults of others. The command line is parsed again for each of their values."""


def read_over(text: str) -> tuple[str, Range | Choices]:
    """Parse a setting and the values to try: a range of numbers with `..`, or a list of values as in a course file.

    >>> read_over("train.lr=0.001..1"), read_over("train.optimizer=sgd,Adam")
    (('train.lr', Range(low=0.001, high=1)), ('train.optimizer', Choices(values=('sgd', 'Adam'))))

    Raises ConfigError.
    """
    name, equals, values = text.partition("=")
    require(bool(equals and values), f"--over {text!r} has no values; write it like --over train.lr=0.001..1")
    name = name.strip().replace("-", "_")
    low, dots, high = values.partition("..")
    ends = _number(low), _number(high)
    if dots and ends[0] is not None and ends[1] is not None:
        require(ends[0] < ends[1], f"--over {text}: the range is empty; write the lower end first, as in 0.001..1")
        return name, Range(ends[0], ends[1])
    try:
        listed = tomllib.loads(f"values = [{values}]")["values"]
    except tomllib.TOMLDecodeError:  # words without quotes
        listed = [value.strip() for value in values.split(",")]
    return name, Choices(tuple(listed))


def _number(text: str) -> float | None:
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return None


def _is_float(tables: Mapping[str, Any], name: str) -> bool:
    """Whether a setting is a float in a course, or in the constructor of the user's model."""
    table, _, last = name.rpartition(".")
    if table == "model.parameters" and ":" in (model := from_mapping(tables).model.name):
        found = signature_of(load_callable("model.name", model)).parameters.get(last)
        if found is not None and (isinstance(found.default, float) or found.annotation in (float, "float")):
            return True
    return isinstance(value_at(tables, *name.split(".")), float)


class Variants:
    """Makes the configuration of each trial: that of the command line, with the values of a point."""

    def __init__(self, over: Sequence[str], read: Callable[[Sequence[str]], Config[Any]]) -> None:
        """`read`: parses the command line with these additional options.

        Raises ConfigError for a setting that no algorithm of the search has.
        """
        require(bool(over), "--over is missing; name a setting and the values to try, as in --over train.lr=0.001..1")
        space = dict(map(read_over, over))
        require(len(space) == len(over), "--over names a setting twice; give all its values in one --over")
        for name in _FIRST:
            require(
                not isinstance(space.get(name), Range),
                f"--over {name}={space.get(name)} is a range; give a list of names",
            )
        first = [[(name, value) for value in space[name].values] for name in _FIRST if name in space]  # type: ignore[union-attr]  # checked above: no ranges
        self._bases = {
            pairs: given_tables(read([part for name, value in pairs for part in (f"--{name}", str(value))]))
            for pairs in product(*first)
        }
        self._of_courses = {name for base in self._bases.values() for name in base["course"]}
        self.space: Space = {name: self._typed(name, some) for name, some in space.items()}

    def _base(self, point: Point) -> Mapping[str, Any]:
        return self._bases[tuple((name, point[name]) for name in _FIRST if name in point)]

    def _typed(self, name: str, some: Range | Choices) -> Range | Choices:
        """Convert the ends of a range to floats if the setting is a float.

        Two integers would mean a range of integers.
        """
        if isinstance(some, Range) and some.is_whole and any(_is_float(base, name) for base in self._bases.values()):
            return Range(float(some.low), float(some.high))
        return some

    def notes(self) -> list[str]:
        """A line for each range of integers whose setting may take fractions, too."""
        whole = {name: some for name, some in self.space.items() if isinstance(some, Range) and some.is_whole}
        return [
            f"--over {name}={some} tries only integers; for fractions, write {float(some.low)}..{float(some.high)}"
            for name, some in whole.items()
            if "parameters." in name or all(value_at(base, *name.split(".")) is None for base in self._bases.values())
        ]

    def fitted(self, point: Point) -> Point:
        """The point without settings that only other algorithms of the search have."""
        others = self._of_courses - self._base(point)["course"].keys()
        return {name: value for name, value in point.items() if name.removeprefix("course.") not in others}

    def config(self, point: Point) -> Config[Any]:
        """The configuration of a point made by `fitted`. Raises ConfigError for invalid values."""
        base = self._base(point)
        changes = {name: point[name] for name in point if name not in _FIRST}
        if changes.get("course.coordinator") == "peers":  # the base has every default, which would contradict it
            changes.setdefault("course.server_trains", True)
        config = from_mapping(with_settings(base, changes))
        if config.topology.file != base["topology"]["file"]:
            config = replace(config, topology=replace(config.topology, text=""))
        return with_topology(with_graph_seed(config) if "seed" in changes else config)
