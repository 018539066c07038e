"""Hides small counts in published tables, and as many other counts as keep the totals from giving them away."""

import math
from collections.abc import Sequence
from itertools import product

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.tables.variables.persons import Persons

__all__ = ["FAR", "HIDDEN", "Count", "coarse", "hidden_cells", "is_small", "outlying", "partner_of", "shown_count"]

Count = int | str
"""A published count: the number, `<10` for one from 1 to 9, or `hidden` for one that would give such a count away."""
HIDDEN = "hidden"
FAR = 5
"""A value is extreme if its distance from the centre is so many times the root of the squares of all usual ones."""
_CANDIDATES = 8  # the smallest cells of a row that are tried as partners


def is_small(count: int, least: int) -> bool:
    """Whether a count must not be shown."""
    return 0 < count < least


def shown_count(count: int, least: int, *, hidden: bool = False) -> Count:
    """A count as it is published.

    >>> [shown_count(count, 10) for count in (0, 9, 10)], shown_count(12, 10, hidden=True)
    ([0, '<10', 10], 'hidden')
    """
    return f"<{least}" if is_small(count, least) else HIDDEN if hidden else int(count)


def outlying(values: Numbers, persons: Persons, least: int) -> NDArray[np.bool_]:
    """The rows of fewer than `least` persons whose values are so extreme that a mean and a deviation would tell them.

    >>> outlying(np.array([4.0, 900, 5, 7, 6]), None, 10).tolist()
    [False, True, False, False, False]
    """
    if not len(values):
        return np.zeros(0, bool)
    apart = np.abs(values - np.median(values))
    owners = np.arange(len(values)) if persons is None else np.unique(persons, return_inverse=True)[1]
    squares = np.bincount(owners, np.square(apart / (apart.max(initial=0.0) or 1.0)))
    rising = np.sort(squares)
    gaps = np.flatnonzero(rising[1:] > FAR * FAR * rising.cumsum()[:-1]) + 1
    gaps = gaps[(len(rising) - gaps < least) & (2 * gaps > len(rising))]
    return np.asarray(squares[owners] >= rising[gaps].min(initial=np.inf))


def coarse(mean: float, deviation: float) -> tuple[float, float]:
    """A centre and a scale that one more ordinary row hardly ever changes. The scale is a power of two.

    >>> coarse(53.1, 9.3), coarse(2.3, 0.0)
    ((54.0, 8.0), (2.3, 0.0))
    """
    scale = math.ldexp(0.5, math.frexp(deviation * math.sqrt(2))[1])
    return (round(4 * mean / scale) * scale / 4, scale) if deviation else (mean, 0.0)


def hidden_cells(counts: Counts, least: int) -> NDArray[np.bool_]:
    """The cells to hide in a table whose row totals are known, and whose first row is the sum of the others.

    Each small cell becomes a corner of a hidden rectangle, around which one row of data could move without a change of
    any published number. Of these rectangles, the one that hides the least is taken.

    >>> hidden_cells(np.array([[3, 40, 20, 0], [3, 40, 20, 0]]), 10)[0].tolist()
    [True, False, True, False]
    """
    hidden = (counts > 0) & (counts < least)
    for row, column in np.argwhere(hidden).tolist():
        filled = [other for other in np.flatnonzero(counts[row]).tolist() if other != column]
        others = sorted(filled, key=lambda other: (not hidden[row, other], counts[row, other]))
        nearest = dict.fromkeys([*others[:_CANDIDATES], *others[-1:]])
        corners = [
            (second, other)
            for second, other in product(range(len(counts)), nearest)
            if second != row and counts[second, column] and counts[second, other]
        ]
        if corners:
            second, other = min(corners, key=lambda corner: _cost(counts, hidden, least, (row, column), corner))
            hidden[np.ix_([row, second], [column, other])] = True
    return hidden


def _cost(
    counts: Counts, hidden: NDArray[np.bool_], least: int, cell: tuple[int, int], corner: tuple[int, int]
) -> tuple[bool, bool, int]:
    """Whether a rectangle fails to hide the cell, whether it hides a further total, and the counts that it hides."""
    (row, column), (second, other) = cell, corner
    sign = 1 if 0 in (row, second) else -1  # a total moves with its cell, and another group against it
    moves = {(row, column): 1, (row, other): -1, (second, column): sign, (second, other): -sign}
    movable = any(
        all(
            counts[at] + way * step > 0 and is_small(counts[at] + way * step, least) == is_small(counts[at], least)
            for at, step in moves.items()
        )
        for way in (1, -1)
    )
    new = [at for at in moves if not hidden[at]]
    return not movable, any(at[0] == 0 for at in new), sum(int(counts[at]) for at in new)


def partner_of(unshown: Sequence[bool], sizes: Sequence[int]) -> int | None:
    """The further entry to hide in a line whose first entry is the total, if only one is hidden so far.

    This is the smallest one that is not empty, and the total only if there is no other.

    >>> partner_of([False, True, False, False], [73, 3, 50, 20]), partner_of([True, True, False], [3, 3, 0])
    (3, None)
    """
    if sum(unshown) != 1:
        return None
    shown = [place for place, size in enumerate(sizes) if size and not unshown[place]]
    return min(shown, key=lambda place: (place == 0, sizes[place]), default=None)
