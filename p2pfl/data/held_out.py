"""Decides which rows are held out, in every kind of course. Rows that belong together stay on one side. No torch."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.draws import Flags, Keys, drawn_rows

__all__ = ["RowUnits", "copies", "held_out"]

_Integers = NDArray[np.int64]

_STREAM, _KEYED = 1, -1  # seeds of the two draws; those of trees are their numbers
_FEW_KINDS = 30  # of different rows, which cannot be divided fairly
_PERIODS = 8  # into which held-out times are cut for an interval; longer ones depend less on each other
_WORDS = {
    "rows": "rows drawn at random",
    "equal rows": "rows drawn at random, equal ones together",
    "links": "links drawn at random, both directions together",
    "persons": "whole persons",
    "times": "the latest period",
}


@dataclass(frozen=True, slots=True, eq=False)
class RowUnits:
    """The unit of each row. Rows with the same key belong together."""

    kind: Literal["rows", "equal rows", "links", "persons", "times"]
    keys: NDArray[Any]
    """(rows,) integers, or times. A missing time is minus infinity, so its row is trained on."""
    start: float | None = None
    """The first time that is held out, if it is fixed."""

    @property
    def words(self) -> str:
        """A few words for what is held out."""
        return _WORDS[self.kind]

    @property
    def clusters(self) -> _Integers:
        """(rows,) the key of the unit that an interval counts. Times are cut into a few periods."""
        if self.kind != "times":
            return self.keys.astype(np.int64)
        times, ranks = np.unique(self.keys, return_inverse=True)
        return ranks * _PERIODS // max(len(times), 1)

    @property
    def unfixed(self) -> RowUnits:
        """The same without a fixed start, for holding out some more of the training rows."""
        return replace(self, start=None)

    def take(self, rows: _Integers | Flags) -> RowUnits:
        """The units of some rows."""
        return replace(self, keys=self.keys[rows])

    def first_held(self, share: float) -> float:
        """The fixed start, or else the time at which the latest `share` of the rows begins. Some rows are earlier."""
        if self.start is not None:
            return self.start
        times = np.sort(self.keys[np.isfinite(self.keys)])
        later = times[-max(1, round(share * len(times))) :]
        return float(later[later > times[:1].min(initial=math.inf)].min(initial=math.inf))


def copies(keys: Keys, columns: Iterable[NDArray[np.floating]]) -> RowUnits | None:
    """The groups of rows with equal hashes; None if there are none. `columns`: the cells of a sample of the rows.

    It is None too if the columns have so few values that rows are equal by chance, as new rows will be.
    """
    kinds, twins = 1 + np.count_nonzero(np.diff(np.sort(keys))), float(len(keys))
    if kinds == len(keys) or kinds < min(_FEW_KINDS, len(keys) / 2):
        return None
    for column in columns:  # the twins that a row would have if the columns were independent
        twins *= np.square(np.unique(column, return_counts=True)[1] / len(column)).sum()
        if twins < 1:
            return RowUnits("equal rows", keys)
    return None


def held_out(
    units: RowUnits,
    share: float,
    seed: int,
    *,
    strata: _Integers | None = None,
    order: _Integers | None = None,
    by_key: bool = False,
) -> Flags:
    """(rows,) whether each row is held out: those of the latest period, or of about `share` of the units.

    `strata`: (rows,) classes or groups that each give this share. `order`: the rows in the order in which they are
    drawn, if not by `seed`. `by_key`: the side of a unit follows from its key alone, so all sites agree on it, and no
    other row can change it.

    >>> held_out(RowUnits("times", np.array([3.0, 9, 1, 9, 5])), 0.2, seed=0).tolist()
    [False, True, False, True, False]
    """
    keys = units.keys
    if units.kind == "times":
        return keys >= (units.first_held(share) if share else math.inf)
    if by_key:
        return drawn_rows(keys, share, seed, _KEYED)
    if units.kind == "persons":
        return _of_persons(keys, share, seed, strata)
    order = np.random.default_rng([seed, _STREAM]).permutation(len(keys)) if order is None else order
    held = _of_rows(order, share, strata)
    if units.kind == "rows" or not held.any():
        return held
    _, firsts, numbers = np.unique(keys, return_index=True, return_inverse=True)
    sides = held[firsts]  # so a split that has kept all units whole stays as it is
    if sides.all() or not sides.any():
        sides = np.arange(len(firsts)) == numbers[order[0]]
    return sides[numbers]


def _of_rows(order: _Integers, share: float, strata: _Integers | None) -> Flags:
    """The first rows of each stratum in this order."""
    places, sizes = np.arange(len(order)), np.full(1, len(order))
    if strata is not None:
        order = order[np.argsort(strata[order], kind="stable")]
        places, sizes = _in_strata(strata[order])
    held = np.zeros(len(order), bool)
    held[order] = places < np.rint(sizes * share)
    return held


def _of_persons(persons: _Integers, share: float, seed: int, strata: _Integers | None) -> Flags:
    """Of two or more persons, some are held out and some are not. A person's stratum is that of their first row.

    The draw follows from a person's key, so nearly all stay on their side when the table grows.
    """
    keys, firsts, numbers = np.unique(persons, return_index=True, return_inverse=True)
    mixed = keys.view(np.uint64) ^ np.uint64(seed % 2**64)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):  # of SplitMix64
        mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(factor)
    draws = mixed / 2.0**64
    if strata is not None:  # spread each stratum evenly between 0 and 1
        order = np.lexsort((draws, strata[firsts]))
        places, sizes = _in_strata(strata[firsts][order])
        draws[order] = (places + draws[order]) / sizes
    count = min(max(1, round(share * len(keys))), len(keys) - 1)
    held: Flags = np.argsort(np.argsort(draws, kind="stable"))[numbers] < count
    return held


def _in_strata(strata: _Integers) -> tuple[_Integers, _Integers]:
    """For sorted strata: the place of each entry in its stratum, and the size of that."""
    _, starts, sizes = np.unique(strata, return_index=True, return_counts=True)
    return np.arange(len(strata)) - starts.repeat(sizes), sizes.repeat(sizes)
