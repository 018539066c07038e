"""Checks that enough persons are behind the numbers of a regression, where its census cannot tell.

Strata and late entry can leave few rows that `cox` compares, and weights can let a few outweigh all others.
The inverse of a covariance has sums over each cell of two flags.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.errors import CourseError
from p2pfl.tables.regression.estimates import Term
from p2pfl.tables.regression.newton import symmetric, upper_half
from p2pfl.tables.variables.follow_up import FollowUp
from p2pfl.tables.variables.persons import PERSON, Persons, person_sums, row_shares
from p2pfl.tables.variables.weights import dominated

__all__ = [
    "check_compared",
    "compared_rows",
    "flag_pairs",
    "has_small_cell",
    "is_dominated",
    "pooled_rows",
    "weight_sums",
]

_ROUNDING = 1e-10


def compared_rows(rows: FollowUp, terms: Sequence[Term], matrix: Numbers) -> Iterator[NDArray[np.bool_]]:
    """For each term, from the risk sets in which it varies: the events, and the rows without each value of a flag."""
    sizes = rows.by_moment(np.ones(len(matrix)))
    for term, own in zip(terms, matrix.T, strict=True):
        varies = (1 - _ROUNDING) * sizes * rows.by_moment(own * own) > np.square(rows.by_moment(own))
        yield rows.events & np.append(False, varies)[rows.end]
        compared = rows.by_row(varies.astype(np.float64)) > 0
        yield from (compared & each for each in _without_each_value(term, own))


def pooled_rows(rows: FollowUp, terms: Sequence[Term], matrix: Numbers) -> Iterator[NDArray[np.bool_]]:
    """The `compared_rows` for a common baseline, under which a term that is constant at this site counts too."""
    for term, own in zip(terms, matrix.T, strict=True):
        yield rows.events
        yield from _without_each_value(term, own)


def _without_each_value(term: Term, own: Numbers) -> Iterator[NDArray[np.bool_]]:
    for value in (0, term.centre // 1, term.centre // 1 + 1):
        yield own != (value - term.centre) / term.scale


def check_compared(persons: ArrayLike, terms: Sequence[Term], least: int, where: str) -> None:
    """Raise CourseError if few persons are in one of the sets of `compared_rows`."""
    for term, counts in zip(terms, np.reshape(persons, (len(terms), -1)), strict=True):
        if counts[counts < least].any():
            raise CourseError(
                f"{term.name!r} would be estimated from fewer than {least} events, rows or persons {where}, since "
                "only those count that are at risk together and differ in it",
                remedy="list its column in data.drop, use wider course.strata, or lower course.min_rows",
            )


def weight_sums(weights: Numbers, persons: Persons) -> list[float]:
    """The sum of the persons' weights, and that of their squares."""
    own = person_sums(persons, weights[:, None])[:, 0]
    return [math.fsum(own), math.fsum(own * own)]


def is_dominated(sums: object, least: int) -> bool:
    """Whether Kish's effective size is below half of `least`, in any of these totals of `weight_sums`."""
    totals, squares = np.array(sums, np.float64).reshape(-1, 2).T
    return bool(dominated(totals, squares, least).any())


def _own_flag(values: Numbers, centre: float) -> NDArray[np.bool_]:
    """A flag with any codes, if half of a site's rows have one value. Of two values, each site marks the lower."""
    found, rows = np.unique(values, return_counts=True)
    usual = found[(2 * rows >= len(values)) & (rows > 2)]
    return (values == usual[0]) ^ (usual[0] > centre) if len(usual) else np.zeros(len(values), bool)


def flag_pairs(
    terms: Sequence[Term], matrix: Numbers, usual: Mapping[int, float], persons: Persons, more: Iterable[ArrayLike] = ()
) -> Counts:
    """The shares of persons that each two flags have in common. The first flag is set in all rows.

    `matrix`: not standardised. `usual`: the value that half of the rows have, where the census has found one.
    `more`: further flags.
    """
    flags, references = [np.ones(len(matrix), bool)], dict[tuple[str, int], NDArray[np.bool_]]()
    for term, own in zip(terms, matrix.T, strict=True):
        if term.kind in ("flag", "site"):
            flags.append(own > 0)
            references[term.kind, term.feature] = references.get((term.kind, term.feature), True) & (own == 0)
        elif term.kind == "number":
            flags.append(own == usual[term.feature] if term.feature in usual else _own_flag(own, term.centre))
    found = np.array([*flags, *references.values(), *more], np.float64)  # whole numbers, so that BLAS is exact
    return upper_half(found * (PERSON if persons is None else row_shares(persons)) @ found.T).astype(np.int64)


def has_small_cell(pairs: Counts, least: int) -> bool:
    """Whether few persons are in one of the four cells of two flags, by the total of `flag_pairs`."""
    both = symmetric(pairs / PERSON)
    cells = np.array([both, both[0] - both, both[0, 0] - both[0] - both[:, :1] + both])
    return bool(cells[cells < least].any())
