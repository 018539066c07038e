"""Noise on a passive party's columns, so that their values cannot be read back from the scores of a regression.

A score is a sum of columns times coefficients. If the columns have few values, each combination of them has a score of
its own, and a single column is its score up to a factor. So the party trains and predicts with a noisy copy of such
columns. All scores are made of this copy, so further rounds and false sums tell no more than the copy.

The noise is Gaussian, with a deviation of half the step between neighbouring values. Even from the copy itself, the
best guess between two such values, if they are equally likely, is then wrong in 16 of 100 cases.
"""

import hashlib
from collections.abc import Sequence
from statistics import NormalDist

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.signing import Signer
from p2pfl.data.dataset import Dataset
from p2pfl.data.table_readers.vertical import with_gaps
from p2pfl.learn.columns.block_logistic import Floats

__all__ = ["NoiseSizes", "noise_sizes", "noisy_columns"]

NoiseSizes = tuple[tuple[float, float], ...]
"""For each feature, the deviation of its noise: at a party with enough columns for a score, and at one with fewer."""
_BITS = 48


def noise_sizes(table: Dataset, columns_per_score: int) -> NoiseSizes:
    """The noise that a party's columns need. It depends on the whole table, so that seat 0 cannot lower it.

    Empty if the course gives seat 0 a score for each column anyway.
    """
    if table.noise:  # other sizes would draw the noise anew
        return table.noise
    x = with_gaps(table).x.flatten(1).numpy().astype(np.float64)
    return tuple(_sizes(cells[~np.isnan(cells)]) for cells in x.T) if columns_per_score > 1 else ()


def _sizes(cells: Floats) -> tuple[float, float]:
    values, places = np.unique(cells, return_inverse=True)
    if len(values) < 2:
        return 0.0, 0.0
    gaps = np.diff(values, prepend=-np.inf, append=np.inf)
    step = float(np.median(np.minimum(gaps[:-1], gaps[1:])[places]))
    is_discrete = 2 * len(values) <= len(cells) or bool((values == values.round()).all())
    return step / 2 * is_discrete, max(step, float(cells.std())) / 2


def noisy_columns(
    x: Floats, names: Sequence[str], sizes: NoiseSizes, used: npt.NDArray[np.bool_], least: int, signer: Signer
) -> Floats:
    """The copy of `x`, whose rows have these ids. `least`: the number of `used` columns that a score needs.

    A cell's noise follows from the party's key, the id, the column and the value. So asking again, in a round or in a
    prediction, gives nothing to average.
    """
    usual, larger = np.array(sizes).T * used
    deviations = larger if np.count_nonzero(larger) < least else usual
    secret = hashlib.blake2b(signer.sign(b"p2pfl: secret for the noise on columns").encode()).digest()
    found, normal = x.copy(), NormalDist()
    for column in np.flatnonzero(deviations).tolist():
        size = float(deviations[column])
        cells = zip(names, np.rint(x[:, column] / size * 100).tolist(), strict=True)  # the last bits do not count
        seeds = (repr((column, size, name, value + 0)).encode() for name, value in cells)
        lots = (int.from_bytes(hashlib.blake2b(seed, key=secret, digest_size=_BITS // 8).digest()) for seed in seeds)
        found[:, column] += size * np.array([normal.inv_cdf((lot + 0.5) / 2**_BITS) for lot in lots])
    return found
