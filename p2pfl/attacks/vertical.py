"""Attacks by the parties of a vertical course, on what they receive while they keep to the protocol."""

import numpy as np

from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.tables.vertical.comparison import Integers

__all__ = ["BinBounds", "is_right", "learned"]

_FEW = 16  # values, up to which a guess must be exact
_NEAR = 0.1  # deviations, within which a guess at another number is right


def is_right(guesses: Floats, true: Floats) -> Floats:
    """(rows, columns) 1 for each right guess."""
    tolerances = [0.0 if len(np.unique(each)) <= _FEW else _NEAR * each.std() for each in true.T]
    return np.where(np.abs(guesses - true) <= tolerances, 1.0, 0.0)


def learned(seen: Floats, known: Floats) -> Floats:
    """Guess the columns of all rows from what was `seen` of each. `known`: the true columns of the first rows.

    Each column comes from an exact linear fit, a cautious one or the nearest known row, whichever is best on half of
    the known rows.
    """
    left, sizes, _ = np.linalg.svd(np.c_[np.ones(len(seen)), seen], full_matrices=False)
    white, scaled = left[:, sizes > 1e-9 * sizes[0]], (seen - seen.mean(0)) / seen.std(0).clip(1e-12)

    def fitted(true: Floats) -> Floats:
        found, mean = [], true.mean(0)
        for x, ridge in ((white, 1e-9), (scaled, len(true))):
            own = x[: len(true)]
            gram = own.T @ own + ridge * np.eye(x.shape[1])
            weights = np.linalg.solve(gram, own.T @ (true - mean))
            found.append(mean + x @ weights)
            for guesses, values in zip(found[-1].T, map(np.unique, true.T), strict=True):
                if len(values) <= _FEW:
                    guesses[:] = values[np.abs(guesses[:, None] - values).argmin(1)]
        own = white[: len(true)]
        return np.stack([*found, true[((own**2).sum(1) - 2 * white @ own.T).argmin(1)]])

    half = len(known) // 2
    best = np.argmax([is_right(each[: len(known)], known)[half:].sum(0) for each in fitted(known[:half])], 0)
    return np.take_along_axis(fitted(known), best[None, None], 0).reshape(len(seen), -1)


class BinBounds:
    """The lowest and the highest bin that each cell of a passive party can have, as far as seat 0 can tell."""

    def __init__(self, rows: int, root: Integers) -> None:
        """`root`: (columns, bins, 2) the sums of all rows, which show the bins in use."""
        used = root[..., 1] > 0
        self._low = np.zeros((rows, len(used)), np.int64)
        self._high = self._low + used.shape[1] - 1 - used[:, ::-1].argmax(1)

    def take_sums(self, rows: Integers, derivatives: Integers, sums: Integers) -> None:
        """Find the rows of a node whose own derivatives are the sum of a cell. `sums`: (columns, bins, 2)."""
        keys, places, counts = np.unique(derivatives @ (1, 1 << 32), return_index=True, return_counts=True)
        at = keys.searchsorted(cells := sums @ (1, 1 << 32)).clip(max=len(keys) - 1)
        columns, bins = np.nonzero((keys[at] == cells) & (counts[at] == 1))
        found = rows[places[at[columns, bins]]], columns
        self._low[found] = self._high[found] = bins

    def take_split(self, rows: Integers, right: Integers, column: int, last: int) -> None:
        """Narrow the bins of the rows of a node by their sides. `last`: the last bin on the left."""
        self._low[rows, column] = np.maximum(self._low[rows, column], (last + 1) * right)
        self._high[rows, column] = np.where(right, self._high[rows, column], self._high[rows, column].clip(max=last))

    @property
    def bins(self) -> Floats:
        """(rows, columns) the bins that are certain; NaN for the others."""
        return np.where(self._low == self._high, self._low, np.nan)
