"""A party's columns, sorted into bins, and its part of the trees."""

import hashlib
import math
from collections.abc import Iterable, Mapping

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.crypto.signing import Signer
from p2pfl.data.dataset import Dataset
from p2pfl.learn.columns.boosted_trees import Floats32, Integers, binned, cuts_of, merged_cuts
from p2pfl.tables.vertical.tree_settings import VerticalTreeSettings

__all__ = ["Grove", "sides_by_bins"]

_LARGEST = 3.4028234663852886e38  # of float32: the threshold of a split that parts only missing values from the others


def sides_by_bins(codes: Integers, bins: int, choices: Integers, places: Integers) -> npt.NDArray[np.uint8]:
    """Which rows go to the right, by their bins and their places in the tree. Missing values have the bin `bins`.

    `choices`: for each split its place, its column, the last bin on the left, and 1 if missing values go to the right.
    """
    right = np.zeros(len(places), np.uint8)
    for place, column, last, missing_right in choices.tolist():
        rows = np.flatnonzero(places == place)
        tested = codes[rows, column]
        right[rows] = np.where(tested == bins, missing_right, tested > last)
    return right


class Grove:
    """The bins and the splits of one party. It is saved in the form of `Trees`."""

    def __init__(
        self, table: Dataset, settings: VerticalTreeSettings, public: Mapping[int, Floats32] | None = None
    ) -> None:
        """`public`: the cuts of the features whose bins must not depend on other rows; see public_bins.py."""
        self._public = public or {}
        self.inner = (1 << settings.depth) - 1
        self.codes: Integers = np.zeros((0, 0), np.int64)  # (rows of the course, columns)
        self.cuts = np.zeros((0, 0), np.float32)
        self._gapped = np.zeros(0, bool)  # the columns that have a bin for missing values
        self._x, self._bins = table.x.flatten(1).numpy(), settings.bins
        self._rounds = settings.rounds
        self.make_room(1)

    def make_room(self, outputs: int) -> None:
        """Begin without splits, with so many trees in each round."""
        self.outputs, trees = outputs, self._rounds * outputs
        self.splits = np.zeros((3, trees, self.inner), np.float32)  # owner, column from 1, threshold
        self.leaves = np.zeros((trees, self.inner + 1), np.float32)

    def begin(self, rows: Integers, training: int, used: npt.NDArray[np.bool_], least: int = 0) -> None:
        """Sort the columns into bins, once the rows of the course are known. Training rows come first.

        If a column has too few missing cells for a bin of their own, they join the first bin, and so always go left.
        Columns that are not `used` have a single bin, and so no split. `least`: the fewest training rows in a bin.
        """
        x = np.where(used, self._x[rows], np.float32(0))
        trained = x[:training]
        self.cuts = merged_cuts(trained, cuts_of(trained, self._bins), least)
        self._gapped = np.isnan(trained).sum(0) >= max(1, least)
        for feature, cuts in self._public.items():
            x[:, feature] = self._x[rows, feature]
            self.cuts[feature] = cuts
            self._gapped[feature] = True
        self.codes = binned(x, self.cuts)
        self.codes[(self.codes == self._bins) & ~self._gapped] = 0

    @property
    def has_missing(self) -> bool:
        """Whether any column has a bin for missing values."""
        return bool(self._gapped.any())

    def noisy_codes(self, signer: Signer, epsilon: float, names: Iterable[str]) -> Integers:
        """The bins after randomised response: the true one is e^epsilon times as likely as each other of its column.

        `names`: the id of each row. The draws follow from the key, the id, the cuts and epsilon, so that asking again
        gives nothing to average.
        """
        signature = signer.sign(f"p2pfl: secret to replace bins with epsilon {epsilon!r}".encode())
        secret = hashlib.blake2b(signature.encode() + self.cuts.tobytes(), person=b"p2pfl-bins").digest()
        drawn = b"".join(hashlib.shake_256(secret + name.encode()).digest(8 * len(self.cuts)) for name in names)
        lots = (np.frombuffer(drawn, "<u8").reshape(self.codes.shape) >> np.uint64(11)) / 2.0**53
        ordered = np.isfinite(self.cuts).sum(1) + 1
        used, odds = ordered + self._gapped, math.exp(-epsilon)
        each = odds / (1 + (used - 1) * odds)  # the chance of each wrong bin
        places = lots // np.maximum(each, 2.0**-53)
        other = np.minimum(places, used).astype(np.int64)
        return np.where(other >= used, self.codes, np.where(other < ordered, other, self._bins))

    def clear(self, trees: slice) -> None:
        """Delete trees."""
        self.splits[:, trees], self.leaves[trees] = 0, 0

    def store(self, tree: int, choices: Integers) -> None:
        """Store splits of this party; see `sides_by_bins`."""
        for place, column, last, missing_right in choices.tolist():
            threshold = min(self.cuts[column, last], _LARGEST) if last < self._bins - 1 else _LARGEST
            self.splits[1:, tree, place] = -(column + 1) if missing_right else column + 1, threshold

    @property
    def params(self) -> Tensor:
        return torch.from_numpy(np.concatenate([self.splits.ravel(), self.leaves.ravel()]))

    def resume(self, params: Tensor) -> None:
        self.make_room(len(params) // (self._rounds * (4 * self.inner + 1)))
        splits, leaves = np.split(params.numpy().copy(), [self.splits.size])
        self.splits, self.leaves = splits.reshape(self.splits.shape), leaves.reshape(self.leaves.shape)
