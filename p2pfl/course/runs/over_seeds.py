"""Summarises runs that differ only in their seed, for searches, reports and sweeps. Needs no torch."""

import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

import orjson

from p2pfl.course.shape import CourseShape
from p2pfl.learn.specs import CLIENT, TESTED
from p2pfl.rounds.stopping import Goal

__all__ = ["SeedMean", "kept_by", "on_test_rows", "repetitions", "without_seed"]


class SeedMean(NamedTuple):
    """The mean of a metric over seeds, and its sample standard deviation. That of one seed is not a number."""

    mean: float
    std: float
    seeds: int

    @classmethod
    def of(cls, values: Sequence[float]) -> Self:
        """Summarise one value for each seed."""
        count, mean = len(values), math.fsum(values) / len(values)
        return cls(mean, math.dist(values, [mean] * count) / math.sqrt(count - 1) if count > 1 else math.nan, count)

    def __str__(self) -> str:
        return f"{self.mean:.4f} ± {self.std:.4f}" if self.seeds > 1 else f"{self.mean:.4f}"


def without_seed(settings: Mapping[str, Any]) -> dict[str, Any]:
    """All other settings."""
    return {name: value for name, value in settings.items() if name != "seed"}


def repetitions[RunT](runs: Iterable[RunT], settings_of: Callable[[RunT], Mapping[str, Any]]) -> list[list[RunT]]:
    """Group the runs whose settings differ at most in the seed."""
    groups: dict[bytes, list[RunT]] = {}
    for run in runs:
        groups.setdefault(orjson.dumps(without_seed(settings_of(run)), option=orjson.OPT_SORT_KEYS), []).append(run)
    return list(groups.values())


def kept_by(shape: CourseShape) -> Goal | None:
    """The goal that chooses the round of a run's result. None: the last one, in which peers measure what they keep."""
    return shape.goal if shape.settings.keep == "best" and shape.flow != "peers" else None


def on_test_rows(name: str, known: Container[str]) -> str:
    """The metric to publish: the counterpart of a validation metric on test rows, if it is known."""
    tested = name.replace(CLIENT, CLIENT + TESTED, 1)
    return tested if tested in known else name
