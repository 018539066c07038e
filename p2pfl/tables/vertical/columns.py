"""Finds columns whose sums would reveal the labels of single rows.

A passive party of a vertical course learns, for each of its columns, the sum of the column times the residuals of the
labels. If all rows but one have the same value in a column, that sum is the label of one row. The same holds for a
combination of columns: two columns that differ in one row, or the categories of a column, of which one is rare.

A combination in which few rows differ is a sparse vector in the space of the columns. The search is that for codewords
of low weight: choose as many rows at random as there are columns, and solve for the combinations that are zero in all
of them but one. See J. S. Leon: "A Probabilistic Algorithm for Computing Minimum Weights of Large Error-Correcting
Codes", IEEE Transactions on Information Theory 34(5), 1988, https://doi.org/10.1109/18.21270.

A number can also be so far from all others that it decides the sum. The share of a row in the best combination for it
is its leverage, a diagonal element of the projection on the columns.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.data.dataset import Dataset
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.tables.vertical.comparison import Integers

__all__ = ["MAX_LEVERAGE", "least_rows", "persons_of", "rows_apart", "screened", "telling_columns", "telling_labels"]

MAX_LEVERAGE = 0.8
"""With it, the best guess at the label of a row is right in 98 of 100 cases: Phi(sqrt(h / (1 - h)))."""
_MISSED = 1e-6  # the chance that a sparse combination is not found
_MAX_TRIALS = 40
_ZERO = 1e-4  # as a share of the largest: float32 columns are exact to 1e-7
_SHOWN = 5
_FIX = "leave it out with data.drop, or put its values into wider groups"


def persons_of(table: Dataset, rows: Integers) -> Integers:
    """The person of each of these rows. Without data.person, each row is one."""
    return rows if table.persons is None else table.persons.numpy()[rows]


def least_rows(persons: Integers, least: int) -> int:
    """The number of rows that are of at least `least` persons, whichever they are. Encrypted sums count no persons.

    >>> least_rows(np.array([7, 7, 7, 8, 8, 9]), 3)
    6
    """
    sizes = np.sort(np.unique(persons, return_counts=True)[1])[::-1]
    return least and least + int((sizes[: least - 1] - 1).sum())


def screened(
    x: Floats, names: Sequence[str], categories: Sequence[list[int]], least: int, *, combined: bool, persons: Integers
) -> tuple[npt.NDArray[np.bool_], str | None]:
    """The features that are left without rare categories, and the result of `telling_columns` for these.

    `categories`: for each column of categories, the places of its flags.
    """
    kept = np.ones(x.shape[1], np.bool_)
    sizes = {place: rows_apart(x[:, place], persons) for places in categories for place in places}
    for places in categories:
        common = sorted((place for place in places if sizes[place] >= least), key=sizes.__getitem__)
        rare = [place for place in places if 0 < sizes[place] < least]
        # The other flags add up to a flag of the rare categories. If that is rare too, the smallest one joins them.
        others = (x[:, common] > x[:, common].min(0, initial=np.inf)).any(1)
        kept[rare + common[:1] if rare and 0 < rows_apart(others, persons) < least else rare] = False
    while combined and least and sizes and kept.any():  # flags of different columns may differ in few rows
        _, places = _sparsest(_with_ones(x[:, kept]), least, persons)
        flags = [place for place in np.flatnonzero(kept)[places].tolist() if place in sizes]
        if not flags:
            break
        kept[min(flags, key=sizes.__getitem__)] = False
    if not kept.any():
        kept[:] = True
    left = [name for name, is_kept in zip(names, kept, strict=True) if is_kept]
    return kept, telling_columns(x[:, kept], left, least, combined=combined, persons=persons)


def telling_columns(
    x: Floats, names: Sequence[str], least: int, *, combined: bool, persons: Integers | None = None
) -> str | None:
    """A message that names the columns of `x`, of shape (rows, columns), that single out rows, and the fix; or None.

    `least`: in a column, so many rows must differ from the most frequent value, or none.
    `combined`: look at sums of columns, and at numbers that are far from all others, too.
    `persons`: the person of each row, whose rows count once.
    """
    persons = np.arange(len(x)) if persons is None else persons
    counts = {name: rows_apart(cells, persons) for name, cells in zip(names, x.T, strict=True)}
    few = {name: apart for name, apart in counts.items() if 0 < apart < least}
    unit = "rows" if len(np.unique(persons)) == len(x) else "persons"
    if few:
        listed = ", ".join(f"{name!r} ({apart})" for name, apart in list(few.items())[:_SHOWN])
        more = f" and {len(few) - _SHOWN} more" if len(few) > _SHOWN else ""
        which = "column" if len(few) == 1 else "columns"
        return f"fewer than {least} {unit} differ from the rest in {which} {listed}{more}; {_FIX}"
    if not combined or not least or not x.size:
        return None
    whole = _with_ones(x)
    return _sparse(whole, names, least, persons) or _far(whole, names)


def _with_ones(x: Floats) -> Floats:
    """The columns, each divided by its largest value, and a column of ones."""
    scale = np.maximum(np.abs(x).max(0), np.finfo(np.float64).tiny)
    whole: Floats = np.c_[x / scale, np.ones(len(x))]
    return whole


def telling_labels(y: Floats, least: int, persons: Integers) -> str | None:
    """Why sums that are weighted by these labels would show the values of single rows, and the fix; or None."""
    if 0 < (apart := rows_apart(y, persons)) < least:
        few = f"only {apart} of {len(np.unique(persons))} differ from the rest in data.label, and sums would show them"
        return f"{few}; course.min_rows needs {least}, so use more rows"
    squares = (y - y.mean()) ** 2
    if least > 1 and squares.max() > MAX_LEVERAGE * squares.sum():
        return "one row is so far from the others in data.label that sums would show it; cap the labels"
    return None


def rows_apart(values: Floats | npt.NDArray[np.bool_], persons: Integers) -> int:
    """The number of persons who have a row with another value than the most frequent one."""
    _, places, counts = np.unique(values, return_inverse=True, return_counts=True)
    return len(np.unique(persons[places != counts.argmax()])) if len(values) else 0


def _far(x: Floats, names: Sequence[str]) -> str | None:
    """A row that alone decides a combination of columns."""
    left, sizes, right = np.linalg.svd(x, full_matrices=False)
    real = sizes > sizes[0] * _ZERO
    shares: Floats = (left[:, real] ** 2).sum(1)
    row = int(shares.argmax())
    if shares[row] <= MAX_LEVERAGE:
        return None
    weights = (left[row, real] / sizes[real]) @ right[real]
    column = int(np.abs(weights[:-1] * x[:, :-1].std(0)).argmax())
    return (
        f"one row is so far from the others in column {names[column]!r} that it decides the sum; cap the values there"
    )


def _sparse(x: Floats, names: Sequence[str], least: int, persons: Integers) -> str | None:
    """Several columns whose sum differs in few rows. The last column is all ones."""
    apart, places = _sparsest(x, least, persons)
    if apart >= least:
        return None
    listed = ", ".join(repr(names[at]) for at in places[:_SHOWN]) + (" and others" if len(places) > _SHOWN else "")
    return (
        f"columns {listed}, added up, tell {apart} of the rows from the others, fewer than {least}; "
        "leave one of them out with data.drop, or put its values into wider groups"
    )


def _sparsest(x: Floats, least: int, persons: Integers) -> tuple[int, list[int]]:
    """The number of persons that a sum of columns singles out, and those columns; `least` and none if none is found."""
    rng = np.random.default_rng(0)  # the same answer each time
    # the chance that one of its rows is among those that are solved for
    early = min(0.7, least_rows(persons, least) * x.shape[1] / len(x))
    for _ in range(min(_MAX_TRIALS, math.ceil(math.log(_MISSED) / math.log(early)))):
        combined, weights = _solved(x, rng.permutation(len(x)))
        differs = np.abs(combined) > _ZERO * np.abs(combined).max(0)
        apart = np.array([len(np.unique(persons[rows])) for rows in differs.T])
        if len(apart) and apart.min() < least:
            chosen = np.abs(weights[:-1, apart.argmin()])
            return int(apart.min()), np.flatnonzero(chosen > _ZERO * chosen.max()).tolist()
    return least, []


def _solved(x: Floats, order: Integers) -> tuple[Floats, Floats]:
    """Combinations of columns, each zero in all chosen rows but one; and the weights that they are made with."""
    columns = x.shape[1]
    weights, free = np.eye(columns), np.ones(columns, bool)
    at, block = 0, columns
    while free.any() and at < len(order):
        values = x[order[at : at + block]] @ weights
        found = np.flatnonzero((np.abs(values[:, free]) > _ZERO).any(1))
        if not len(found):
            at, block = at + block, 2 * block
            continue
        at += int(found[0])
        row = values[found[0]]
        pivot = int(np.where(free, np.abs(row), 0).argmax())
        weights[:, pivot] /= row[pivot]
        others = np.arange(columns) != pivot
        weights[:, others] -= np.outer(weights[:, pivot], row[others])
        free[pivot], block = False, columns
    return x @ weights[:, ~free], weights[:, ~free]
