"""Counts the persons behind rows, and keeps the rows of each person together. A person is a key; see `data.person`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

__all__ = ["first_rows", "held_persons", "persons_by_code", "whole_persons"]

Integers = npt.NDArray[np.int64]


def first_rows(persons: Integers) -> Integers:
    """The place of each person's first row, in the order of their keys."""
    return np.unique(persons, return_index=True)[1]


def whole_persons(persons: Integers, parts: Sequence[Integers]) -> list[Integers]:
    """The places of the rows of each part. The parts are disjoint, and have places in the result of `first_rows`.

    >>> [part.tolist() for part in whole_persons(np.array([7, 5, 7, 9]), [np.array([1]), np.array([2, 0])])]
    [[0, 2], [1, 3]]
    """
    keys, numbers = np.unique(persons, return_inverse=True)
    owners = np.full(len(keys), len(parts))
    owners[np.concatenate(parts)] = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
    ends = np.bincount(owners[numbers], minlength=len(parts)).cumsum()
    return np.split(np.argsort(owners[numbers], kind="stable"), ends)[: len(parts)]


def held_persons(persons: Integers, share: float, seed: int, strata: Integers | None = None) -> npt.NDArray[np.bool_]:
    """(rows,) whether a row is among those of `share` of the persons. Of two or more, some are and some are not.

    The draw follows from a person's key, so nearly all stay on their side when the table grows. `strata`: (rows,)
    classes or groups that each give this share. A person belongs to that of their first row.
    """
    keys, firsts, numbers = np.unique(persons, return_index=True, return_inverse=True)
    mixed = keys.view(np.uint64) ^ np.uint64(seed % 2**64)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):  # of SplitMix64
        mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(factor)
    draws = mixed / 2.0**64
    if strata is not None:  # spread each stratum evenly between 0 and 1
        order = np.lexsort((draws, strata[firsts]))
        _, starts, sizes = np.unique(strata[firsts][order], return_index=True, return_counts=True)
        draws[order] = (np.arange(len(keys)) - starts.repeat(sizes) + draws[order]) / sizes.repeat(sizes)
    count = min(max(1, round(share * len(keys))), len(keys) - 1)
    held: npt.NDArray[np.bool_] = np.argsort(np.argsort(draws, kind="stable"))[numbers] < count
    return held


def persons_by_code(codes: Integers, size: int, persons: Integers | None) -> list[int]:
    """The persons who have each code from 0 to `size` - 1. Without persons, each row counts. Negative codes do not.

    >>> persons_by_code(np.array([0, 0, 0, 2, -1]), 3, np.array([7, 7, 8, 7, 9]))
    [2, 0, 1]
    """
    if persons is not None:
        codes = np.unique((np.unique(persons, return_inverse=True)[1] * size + codes)[codes >= 0]) % max(size, 1)
    counts: list[int] = np.bincount(codes[codes >= 0], minlength=size).tolist()
    return counts
