"""The steps by which trees grow from integer histograms, for whole rows and for columns of several parties.

T. Chen and C. Guestrin: "XGBoost: A Scalable Tree Boosting System", KDD 2016, https://arxiv.org/abs/1603.02754.

The bins of all columns lie side by side as *cells*. A column's missing values have a bin after its others. So every
split sends one range of cells to the right. Sums have two or three *channels*: the first and second derivatives from
tree_objectives.py, and perhaps the number of rows.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.draws import Flags, lots_of, mixed
from p2pfl.data.site_table import Counts, Numbers
from p2pfl.learn.columns.tree_objectives import ONE

__all__ = [
    "BinLayout",
    "ColumnBins",
    "LevelSplits",
    "SplitRules",
    "best_splits",
    "drawn_columns",
    "forest_share",
    "histograms",
    "importance",
    "leaf_values",
]  # fmt: skip

_LEAST_GAIN = 1e-6  # as in XGBoost; a smaller gain is noise from rounding
_BLOCK = 1 << 18  # cells of rows that are added at once, which bounds the memory


class ColumnBins(NamedTuple):
    """The bins of one column. Bin number `bins` takes its missing values, if `missing`."""

    bins: int
    missing: bool = False
    ordered: bool = True
    """Whether a split lies between two bins. Otherwise it parts one category from all others."""


class BinLayout:
    """The cells of some columns, and all possible splits.

    Split number i tests `column[i]`, and sends the cells from `low[i]` to before `high[i]` to the right.
    `missing_right[i]` says whether these include the missing values. Column c begins at cell `starts[c]`. Stored
    models name splits by these numbers, so their order must stay.
    """

    def __init__(self, columns: Sequence[ColumnBins]) -> None:
        self.columns = tuple(columns)
        self.starts: Counts = np.cumsum([0, *(each.bins + each.missing for each in columns)], dtype=np.int64)
        self.cells = int(self.starts[-1])
        splits: list[tuple[int, int, int, bool]] = []
        for column, (each, start) in enumerate(zip(columns, self.starts.tolist(), strict=False)):
            end = start + each.bins
            if not each.ordered:
                splits += [(column, low, low + 1, False) for low in range(start, end)]
                continue
            splits += [(column, low, end, False) for low in range(start + 1, end)]
            if each.missing:
                splits += [(column, low, end + 1, True) for low in range(start + 1, end + 1)]
        self.column, self.low, self.high, right = np.array(splits, np.int64).reshape(-1, 4).T.copy()
        self.missing_right: Flags = right.astype(bool)
        self.tests = np.pad([self.column, self.low, self.high - self.low], ((0, 0), (0, 1))).astype(np.int32)
        """(3, splits + 1) the column, the first cell and the number of cells to the right; none for the split -1."""

    def cells_of(self, bins: NDArray[np.integer]) -> NDArray[np.int32]:
        """(rows, columns) the cells for these bin numbers."""
        cells = bins + self.starts[:-1]
        return np.ascontiguousarray(cells, np.int32)


def histograms(
    cells: NDArray[np.integer], values: Counts, nodes: Counts, many: int, layout: BinLayout, onto: Counts | None = None
) -> Counts:
    """(many, cells, channels) the sums of `values`, which has the shape (rows, channels).

    `nodes`: the number of each row's node, below `many`; -1 leaves the row out. `onto`: an earlier result of the
    same shape, to which the sums are added in place.
    """
    shape = values.shape[1], many * layout.cells
    found = np.zeros(shape, np.int64) if onto is None else onto.transpose(2, 0, 1).reshape(shape)
    assert onto is None or not onto.size or np.may_share_memory(found, onto), "a copy would lose the sums"
    taken, step = np.flatnonzero(nodes >= 0), max(1, _BLOCK // max(1, cells.shape[1]))
    for start in range(0, len(taken), step):
        rows = taken[start : start + step]
        places = (cells.take(rows, 0) + (nodes[rows] * layout.cells)[:, None]).ravel()
        for sums, channel in zip(found, values.take(rows, 0).T, strict=True):
            np.add.at(sums, places, channel.repeat(cells.shape[1]))
    return found.reshape(len(found), many, layout.cells).transpose(1, 2, 0)


@dataclass(frozen=True, slots=True)
class SplitRules:
    """The penalty on leaves, and the least that each side of a split must have."""

    l2: float = 1.0
    min_child_weight: float = 1.0
    """The sum of second derivatives."""
    min_rows: int = 0
    """It needs the third channel."""
    least_gain: float = _LEAST_GAIN


class LevelSplits(NamedTuple):
    """The best split of each node of a level."""

    split: Counts
    """Its number in the layout, or -1 if none has a gain."""
    gain: Numbers
    """Twice the decrease of the loss, as XGBoost reports it; 0 without a split."""
    left: Counts
    """(nodes, channels) the sums of the left side; without a split, those of the whole node."""
    right: Counts


def best_splits(sums: Counts, layout: BinLayout, rules: SplitRules, allowed: Flags | None = None) -> LevelSplits:
    """Find the splits for `histograms`; of equal ones the first. `allowed`: (nodes, columns) the columns to try."""
    nodes = np.arange(len(sums))
    below = np.zeros((sums.shape[2], len(sums), layout.cells + 1), np.int64)
    np.cumsum(sums.transpose(2, 0, 1), 2, out=below[:, :, 1:])  # an overflow cancels out in the differences
    whole = below[:, :, layout.starts[1], None]
    if not len(layout.column):
        return LevelSplits(np.full(len(sums), -1), np.zeros(len(sums)), whole[..., 0].T, 0 * whole[..., 0].T)
    right = below.take(layout.high, 2) - below.take(layout.low, 2)
    left = whole - right
    gain = _worth(left, rules.l2) + _worth(right, rules.l2) - _worth(whole, rules.l2)
    possible = np.minimum(left[1], right[1]) >= max(1.0, rules.min_child_weight * ONE)
    if rules.min_rows:
        possible &= np.minimum(left[2], right[2]) >= rules.min_rows
    if allowed is not None:
        possible &= allowed[:, layout.column]
    gain *= possible
    best = gain.argmax(1)
    splits = gain[nodes, best] > rules.least_gain
    parted = (right[:, nodes, best] * splits).T
    return LevelSplits(np.where(splits, best, -1), gain[nodes, best] * splits, whole[..., 0].T - parted, parted)


def _worth(sums: Counts, l2: float) -> Numbers:
    """Twice the decrease of the loss if these rows get a leaf of their own. Channels come first here."""
    first = sums[0] / ONE
    found: Numbers = first * first / np.maximum(sums[1] / ONE + l2, 1 / ONE)
    return found


def leaf_values(sums: Counts, l2: float) -> Numbers:
    """The Newton step of each node, from sums of the shape (nodes, channels); 0 for an empty node."""
    found: Numbers = -sums[..., 0] / np.maximum(sums[..., 1] + l2 * ONE, 1.0)
    return found


def importance(columns: Counts, gains: Numbers, many: int) -> Numbers:
    """The share of each of so many columns in the gain of all splits; all 0 without a split."""
    totals = np.bincount(columns, gains, many).astype(np.float64)
    return totals / (float(totals.cumsum()[-1]) or 1.0)


def forest_share(*, classes: bool) -> float:
    """The usual share of columns for a forest's node. A regression loses much if a node lacks its strongest column."""
    return 0.3 if classes else 1.0


def drawn_columns(nodes: NDArray[np.integer], columns: int, share: float, *seeds: int) -> Flags:
    """(nodes, columns) this share of the columns, but at least one, for each of these numbers of nodes."""
    lots = mixed(lots_of(nodes, seeds)[:, None] ^ mixed(np.arange(columns, dtype=np.uint64)))
    found: Flags = lots <= np.sort(lots, 1)[:, max(1, round(share * columns)) - 1, None]
    return found
