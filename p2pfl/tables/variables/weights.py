"""The weights of rows, and whether a weighted sum is nearly that of a few persons."""

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.data.site_table import Numbers
from p2pfl.errors import CourseError, require
from p2pfl.tables.variables.persons import Persons

__all__ = ["check_scale", "check_spread", "check_weights", "dominated", "loads_of"]

_LEAST_SQUARES = 1e-9  # sums have 64 bits after the point


def check_weights(weights: Numbers, name: str) -> None:
    """Raise ConfigError if the cells of a site's column are no weights."""
    given = f"course.weight is {name!r}"
    require(not (weights < 0).any(), f"{given}, which has negative numbers; correct these cells")
    require(bool((weights > 0).any()), f"{given}, which has no positive number here; name another column")


def check_scale(squares: float, name: str) -> None:
    """Raise CourseError if the total of all squared weights has too few digits."""
    if squares < _LEAST_SQUARES:
        raise CourseError(f"course.weight is {name!r}, which is too small to add", remedy="scale it up")


def loads_of(weights: Numbers, persons: Persons) -> Numbers:
    """Each weight times that of its whole person. Over any rows, these add up to at least the persons' squares.

    >>> loads_of(np.array([1.0, 2.0, 5.0]), np.array([7, 7, 8], np.uint64)).tolist()
    [3.0, 6.0, 25.0]
    """
    if persons is None:
        return weights * weights
    owners = np.unique(persons, return_inverse=True)[1]
    return np.asarray(weights * np.bincount(owners, weights)[owners])


def dominated(weights: ArrayLike, loads: ArrayLike, least: int) -> NDArray[np.bool_]:
    """Whether Kish's effective size is below half of `least`, for each total of weights and of `loads_of`."""
    return np.asarray((np.asarray(weights) ** 2 < least / 2 * np.asarray(loads)) & (least > 1))


def check_spread(weights: ArrayLike, loads: ArrayLike, least: int) -> None:
    """Raise CourseError if one of the groups with these totals is `dominated`."""
    if dominated(weights, loads, least).any():
        raise CourseError(
            "course.weight lets a few rows or persons outweigh the others of their group, so that the result would "
            "show them",
            remedy="truncate the largest weights, or lower course.min_rows",
        )
