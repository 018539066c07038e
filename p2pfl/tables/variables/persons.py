"""Counts the persons behind a number. Without `data.person`, each row is one.

Counts of different sites add up. Those of different cells do not, as a person can be in several; `shares_at` does.
"""

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.data.site_table import Counts, Numbers

__all__ = ["PERSON", "Persons", "backed", "person_sums", "persons_at", "persons_in", "row_shares", "shares_at"]

Persons = NDArray[np.uint64] | None
"""The key of each row's person."""
PERSON = 1 << 24
"""The shares that make one person."""


def persons_in(persons: Persons, chosen: NDArray[np.bool_]) -> int:
    """The persons who have one of the chosen rows."""
    return int(chosen.sum()) if persons is None else len(np.unique(persons[chosen]))


def person_sums(persons: Persons, values: Numbers) -> Numbers:
    """(persons, columns) The sums of each person's rows."""
    if persons is None:
        return values
    owners = np.unique(persons, return_inverse=True)[1]
    return np.array([np.bincount(owners, each) for each in values.T], float).T


def _firsts(persons: NDArray[np.uint64], places: Counts, width: int) -> Counts:
    """One row for each person and place."""
    return np.asarray(np.unique(persons * np.uint64(width) + places.astype(np.uint64), return_index=True)[1])


def persons_at(persons: Persons, places: Counts, width: int) -> Counts:
    """The persons at each of the places from 0 to `width` - 1."""
    return np.bincount(places if persons is None else places[_firsts(persons, places, width)], minlength=width)


def row_shares(persons: NDArray[np.uint64]) -> Counts:
    """Divide each person among their rows. The shares of any rows add up to no more persons than these have."""
    _, owners, rows = np.unique(persons, return_inverse=True, return_counts=True)
    return -(-PERSON // rows[owners])


def shares_at(persons: NDArray[np.uint64], places: Counts, width: int) -> Counts:
    """Divide each person among their places. Unlike `persons_at`, this stays a lower bound when places are merged.

    >>> (shares_at(np.array([7, 7, 7, 8], np.uint64), np.array([0, 0, 1, 1]), 3) / PERSON).tolist()
    [0.5, 1.5, 0.0]
    """
    firsts = _firsts(persons, places, width)
    return np.bincount(places[firsts], row_shares(persons[firsts]), width).astype(np.int64)


def backed(rows: ArrayLike, persons: ArrayLike, least: int) -> Counts:
    """Counts of rows, made small wherever fewer than `least` persons are behind them.

    >>> backed([0, 90, 90], [0, 3, 10], 10).tolist()
    [0, 1, 90]
    """
    return np.where(np.asarray(persons) < least, np.minimum(rows, 1), rows)
