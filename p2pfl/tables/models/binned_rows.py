"""The rows of a table as cells of bins, and trees that lead them to leaves. Trees on whole rows use both."""

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.draws import row_keys
from p2pfl.data.held_out import RowUnits, held_out
from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.learn.columns.tree_growing import BinLayout, ColumnBins
from p2pfl.tables.variables.design import Design, Feature

__all__ = ["TreeNodes", "binned_cells", "held_rows", "keys_of", "layout_of"]


def layout_of(design: Design) -> BinLayout:
    """The bins of the features. Missing and rare categories share one bin, as neither has a flag."""
    return BinLayout(
        [
            ColumnBins(len(each.cuts) + 1, each.has_missing)
            if each.values is None
            else ColumnBins(len(each.values), missing=True, ordered=False)
            for each in design.features
        ]
    )


def binned_cells(design: Design, table: SiteTable, layout: BinLayout) -> NDArray[np.int32]:
    """(rows, features) the cells of a table. Raises ConfigError if it lacks a feature."""
    bins = np.empty((len(table), len(design.features)), np.int32)
    for column, (feature, cells) in enumerate(zip(design.features, design.cells(table), strict=True)):
        bins[:, column] = _bins(feature, cells)
    return layout.cells_of(bins)


def _bins(feature: Feature, cells: Numbers) -> NDArray[np.number]:
    if feature.values is not None:
        return np.nan_to_num(cells, nan=len(feature.values))
    missing = len(feature.cuts) + 1 if feature.has_missing else 0  # one that training has not seen goes to the left
    return np.where(np.isnan(cells), missing, np.searchsorted(feature.cuts, cells))


def keys_of(design: Design, table: SiteTable) -> NDArray[np.uint64]:
    """The key of each row for draws, from its features and its label. The rows of a person share theirs."""
    if table.persons is not None:
        return table.persons
    return row_keys([*design.cells(table), design.labels(table)], len(table))


def held_rows(design: Design, table: SiteTable, share: float) -> NDArray[np.bool_]:
    """The rows that no tree learns from. They are drawn by their time, their person, or their group of equal rows."""
    units = table.timeline or table.patients
    units = units or RowUnits("equal rows" if table.persons is None else "persons", keys_of(design, table))
    return held_out(units, share, design.seed, by_key=True)


class TreeNodes:
    """Several trees as one list of nodes: first the roots, then the two children of each split node, in its order.

    So the split of each node, which is -1 for a leaf, says all about their shape.
    """

    def __init__(self, splits: Counts, layout: BinLayout) -> None:
        """Raises ValueError unless these are trees with splits of this layout."""
        self.splits, self.layout = splits, layout
        self.inner: Counts = np.flatnonzero(splits >= 0)
        self.roots = len(splits) - 2 * len(self.inner)
        self.left: Counts = np.arange(len(splits))
        """The left child of each node, or the node itself if it is a leaf. The right child follows the left one."""
        self.left[self.inner] = np.arange(self.roots, len(splits), 2)
        if (
            self.roots < 1
            or splits.min() < -1
            or splits.max() >= len(layout.column)
            or (self.left[self.inner] <= self.inner).any()
        ):
            raise ValueError("the splits do not form trees")
        self._column, self._low, self._width = layout.tests.take(splits, 1)
        self.depth, node = 0, len(splits) - 1
        """The splits on the longest path, which is that to the last node."""
        while node >= self.roots:
            self.depth, node = self.depth + 1, int(self.inner[(node - self.roots) // 2])

    def leaves(self, cells: NDArray[np.int32], earlier: tuple[TreeNodes, Counts] | None = None) -> Counts:
        """(roots, rows) the leaf of each row in each tree.

        `earlier`: other trees, and their leaves. If these trees have grown from them, the rows go on from there.
        """
        if earlier is not None and self._extends(earlier[0]):
            places, steps = earlier[1], self.depth - earlier[0].depth
        else:
            places, steps = np.arange(self.roots).repeat(len(cells)).reshape(self.roots, len(cells)), self.depth
        starts = np.arange(0, cells.size, cells.shape[1])
        for _ in range(steps):
            tested = cells.take(starts + self._column.take(places)) - self._low.take(places)
            places = self.left.take(places) + (tested.view(np.uint32) < self._width.take(places).view(np.uint32))
        return places

    def _extends(self, earlier: TreeNodes) -> bool:
        """Whether these trees differ from the earlier ones only from their last level on."""
        fixed, end = 0, earlier.roots
        for _ in range(earlier.depth):
            fixed, end = end, earlier.roots + 2 * int(earlier.inner.searchsorted(end))
        return self.roots == earlier.roots and np.array_equal(self.splits[:fixed], earlier.splits[:fixed])

    def of_root(self, root: int) -> list[int]:
        """The nodes of one tree, level by level."""
        nodes = [root]
        for node in nodes:
            if self.splits[node] >= 0:
                nodes += [int(self.left[node]), int(self.left[node]) + 1]
        return nodes

    def added(self, values: Numbers, places: Counts, outputs: int) -> Numbers:
        """(rows, outputs) the sum of the values at these places. Root number i belongs to output i % outputs."""
        found: Numbers = values.take(places).reshape(self.roots // outputs, outputs, places.shape[1]).sum(0).T
        return found
