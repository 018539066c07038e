"""Counts the persons behind rows, and keeps the rows of each person together. A person is a key; see `data.person`."""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

__all__ = ["first_rows", "persons_by_code", "whole_persons"]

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


def persons_by_code(codes: Integers, size: int, persons: Integers | None) -> list[int]:
    """The persons who have each code from 0 to `size` - 1. Without persons, each row counts. Negative codes do not.

    >>> persons_by_code(np.array([0, 0, 0, 2, -1]), 3, np.array([7, 7, 8, 7, 9]))
    [2, 0, 1]
    """
    if persons is not None:
        codes = np.unique((np.unique(persons, return_inverse=True)[1] * size + codes)[codes >= 0]) % max(size, 1)
    counts: list[int] = np.bincount(codes[codes >= 0], minlength=size).tolist()
    return counts
