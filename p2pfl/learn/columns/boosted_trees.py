"""The trees of a vertical course as a model, and the bins of a party's columns.

All trees have the same depth, and a node without a split sends all rows to the left. So nodes have fixed places: the
children of place i are 2 i + 1 (left) and 2 i + 2 (right). With more than two classes, a round has a tree for each.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pfl.learn.specs import ModelSpec

__all__ = [
    "TREES", "Integers", "Trees", "binned", "cuts_of", "linked", "merged_cuts", "no_loss", "trees_in_round",
    "with_trees",
]  # fmt: skip

Integers = npt.NDArray[np.int64]
Floats32 = npt.NDArray[np.float32]

TREES = "p2pfl.learn.columns.boosted_trees:Trees"
"""The name of the model."""
_LEAST_SHARE = 1e-6  # the smallest probability that a forest gives, so that its loss is finite


class Trees(nn.Module):
    """The trees, as far as one party knows them. `forward` is right only for a party that has all columns.

    Columns are counted from 1, and are negative where missing values go to the right. A column of 0 means that there is
    no split, or that another party has it: then `owner` names this party.
    """

    def __init__(
        self, input_shape: Sequence[int], trees: int, depth: int, outputs: int = 1, averaged: bool = False
    ) -> None:
        """`trees`: the rounds; `outputs`: the classes, or 1 for a number; `averaged`: whether this is a forest."""
        super().__init__()
        self.depth, self.outputs, self.averaged = depth, outputs, averaged
        count, inner = trees * trees_in_round(outputs), (1 << depth) - 1
        self.owner = nn.Parameter(torch.zeros(count, inner))
        self.column = nn.Parameter(torch.zeros(count, inner))
        self.threshold = nn.Parameter(torch.zeros(count, inner))
        self.leaf = nn.Parameter(torch.zeros(count, inner + 1))

    def forward(self, x: Tensor) -> Tensor:
        """The scores of some rows; see `linked`."""
        x = x.flatten(1)
        count, inner = self.column.shape
        trees, at = torch.arange(count), torch.zeros(x.shape[0], count, dtype=torch.long)
        for _ in range(self.depth):
            places = trees * inner + at
            chosen = self.column.flatten()[places]
            value = x.gather(1, (chosen.abs().long() - 1).clamp(min=0))
            above = (chosen != 0) & (value > self.threshold.flatten()[places])
            at = 2 * at + 1 + (above | (value.isnan() & (chosen < 0))).long()
        return self.scores(self.leaf.flatten()[trees * (inner + 1) + at - inner])

    def scores(self, leaves: Tensor) -> Tensor:
        """The scores for the value of each row's leaf in each tree, of shape (rows, trees); see `linked`."""
        width = trees_in_round(self.outputs)
        sums = leaves.double().reshape(leaves.shape[0], leaves.shape[1] // width, width).sum(1)
        return linked(sums, self.outputs, averaged=self.averaged).to(leaves.dtype)

    def sides(self, x: Floats32, nodes: Integers) -> npt.NDArray[np.uint8]:
        """(trees, rows) 1 where a row goes to the right, by the splits that this party knows.

        `nodes`: the place of each row in each tree; -1 where it is of no interest, which gives 0.
        """
        column, threshold = (each.detach().numpy() for each in (self.column, self.threshold))
        chosen = np.where(nodes < 0, 0, np.take_along_axis(column, nodes.clip(0), 1)).astype(np.int64)
        values = x[np.arange(len(x)), (np.abs(chosen) - 1).clip(0)]
        above = (chosen != 0) & (values > np.take_along_axis(threshold, nodes.clip(0), 1))
        right: npt.NDArray[np.uint8] = (above | (np.isnan(values) & (chosen < 0))).astype(np.uint8)
        return right


def no_loss(scores: Tensor, targets: Tensor) -> Tensor:
    """The loss of the model, which takes every kind of label. Trees grow by their own objective, not by descent."""
    return scores.new_zeros(())


def trees_in_round(classes: int) -> int:
    """The number of trees that a round grows."""
    return classes if classes > 2 else 1


def with_trees(spec: ModelSpec, count: int) -> ModelSpec:
    """The part of a party without labels, which does not know the classes, with room for so many trees."""
    return replace(spec, parameters={**spec.parameters, "trees": count})


def linked(sums: Tensor, classes: int, *, averaged: bool) -> Tensor:
    """The scores for sums of leaves, of shape (rows, trees in a round). The sums of a forest are shares of classes.

    Scores are (rows,) numbers, (rows,) logits of the second of two classes, or (rows, classes) logits.
    """
    if averaged and classes > 1:
        shares = sums.clamp(_LEAST_SHARE, 1 - _LEAST_SHARE)
        sums = shares.log() if classes > 2 else (shares / (1 - shares)).log()
    return sums if classes > 2 else sums[:, 0]


def cuts_of(x: Floats32, bins: int) -> Floats32:
    """(columns, bins - 1) upper ends of all bins but the last, with about equally many rows in each, then inf."""
    shares = np.arange(1, bins) / bins
    found = np.full((x.shape[1], bins - 1), np.inf, np.float32)
    for column, cells in enumerate(x.T):
        if len(values := cells[~np.isnan(cells)]):
            ends = np.unique(np.quantile(values, shares, method="inverted_cdf"))
            found[column, : len(ends)] = ends
    return found


def merged_cuts(x: Floats32, cuts: Floats32, least: int) -> Floats32:
    """Remove cuts so that each bin has at least `least` rows. Removed cuts are infinite."""
    found = np.full_like(cuts, np.inf)
    for column, (cells, ends) in enumerate(zip(x.T, cuts, strict=True)):
        values, kept, below = np.sort(cells[~np.isnan(cells)]), list[float](), 0
        for end, up_to in zip(ends.tolist(), np.searchsorted(values, ends, "right").tolist(), strict=True):
            if end < np.inf and up_to - below >= least and len(values) - up_to >= least:
                kept.append(end)
                below = up_to
        found[column, : len(kept)] = kept
    return found


def binned(x: Floats32, cuts: Floats32) -> Integers:
    """(rows, columns) the index of each value's bin. A missing value gets the index after that of the last bin."""
    columns = [np.searchsorted(ends, values) for ends, values in zip(cuts, x.T, strict=True)]
    return np.where(np.isnan(x), cuts.shape[1] + 1, np.stack(columns, 1)).astype(np.int64)
