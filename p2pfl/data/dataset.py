"""Data sets and the clients' parts of them: tensors and indices, so that nothing is copied for each client."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.described import ColumnRead
from p2pfl.data.on_disk import changed
from p2pfl.data.scaling import Scaling
from p2pfl.data.shift import Shift

__all__ = ["Dataset", "Shard", "largest_remainder"]


@dataclass(frozen=True, slots=True, eq=False)
class Dataset:
    """Examples, with the rows for training and the rows for testing.

    Rows in neither part are not used, such as windows of text that would cross from one speaker to the next.
    """

    name: str
    x: Tensor  # (rows, ...) float32, or integer codes
    y: Tensor  # (rows,) integer classes, or (rows,) or (rows, outputs) float32, or (rows, positions) tokens
    classes: tuple[str, ...]  # names of the classes; empty for regression, and for tokens
    train_indices: Tensor  # int64
    test_indices: Tensor  # int64
    groups: Tensor | None = None  # (rows,) the number of each row's natural id
    group_names: tuple[str, ...] = ()
    _: KW_ONLY
    vocabulary: int = 0  # number of tokens, if targets are tokens
    features: tuple[str, ...] = ()  # of a table: the meaning of each column of x, "age" or "sex=male"
    sizes: tuple[int, ...] = ()  # of ratings: the numbers of users and items; x holds their indices
    columns: tuple[ColumnRead, ...] = ()  # of a table: the way in which each column was read
    notes: tuple[str, ...] = ()  # guesses of the reader, for the user to check
    edges: Tensor | None = None  # (2, links) linked rows, each link once, if examples are nodes of a graph
    scaling: Scaling | None = None  # applied to features that were far from 1
    standardised: Scaling | None = None  # applied by data.standardise = true: for each feature, or each channel
    on_disk: bool = False  # whether x is in a temporary file, and may be larger than memory
    pooled_rows: int = 0  # the training rows of all sites together, if each has its own and they know the sum; else 0
    label_scale: tuple[float, float] | None = None  # (mean, divisor), if y is (label - mean) / divisor
    gaps: Mapping[int, npt.NDArray[np.bool]] = field(default_factory=dict)  # by feature: the rows that were filled
    fills: tuple[float, ...] = ()  # by feature: the number in them before scaling, if all hosts use the same
    dates: tuple[str, ...] = ()  # the features that are dates, as days since 1970

    def with_inputs(self, change: Callable[[Tensor], Tensor]) -> Dataset:
        """The same examples with x changed. `change` must treat each row by itself."""
        return replace(self, x=changed(self.x, change) if self.on_disk else change(self.x))

    def scaled(self, scaling: Scaling | None) -> Dataset:
        """The same examples with scaled features; this data set itself if `scaling` is None."""
        return self if scaling is None else replace(self.with_inputs(scaling.apply), scaling=scaling)

    def with_label_scale(self, scale: tuple[float, float] | None) -> Dataset:
        """The same examples with labels scaled by a mean and a divisor; this data set itself if `scale` is None."""
        if scale is None:
            return self
        return replace(self, y=((self.y.double() - scale[0]) / scale[1]).to(self.y.dtype), label_scale=scale)

    def in_label_units(self, values: Tensor) -> Tensor:
        """Convert targets, or a model's predictions of them, to the units in which the label was read."""
        if self.label_scale is None:
            return values
        mean, divisor = self.label_scale
        return values.double() * divisor + mean

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one example."""
        return tuple(self.x.shape[1:])

    @property
    def train(self) -> Shard:
        """The whole training part."""
        return Shard(self, self.train_indices)

    @property
    def test(self) -> Shard:
        """The whole test part."""
        return Shard(self, self.test_indices)

    def batch(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Inputs and targets of some rows: float32 as stored, all integers as int64, which torch's layers need."""
        x, y = self.x.index_select(0, rows), self.y.index_select(0, rows)
        return (x if x.is_floating_point() else x.long()), (y if y.is_floating_point() else y.long())

    def __repr__(self) -> str:
        parts = f"{len(self.train_indices)} + {len(self.test_indices)}"
        groups = f", {len(self.group_names)} groups" if self.groups is not None else ""
        named = f"{self.vocabulary} tokens" if self.vocabulary else f"{len(self.classes)} classes"
        return f"<Dataset {self.name}: {parts} x {self.input_shape}, {named}{groups}>"


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """The examples of one client: row indices of a data set, and perhaps a shift of its features."""

    dataset: Dataset
    indices: Tensor  # int64 rows of the data set
    shift: Shift | None = None

    def at(self, round: int) -> Shard:
        """This shard in a round, counted from 0: its shift may begin gradually."""
        if self.shift is None or self.shift.onset == 0:
            return self
        return replace(self, shift=self.shift.at(round))

    @property
    def labels(self) -> Tensor:
        """(examples,) the targets, after this client's relabelling."""
        y = self.dataset.y[self.indices]
        return y if self.shift is None else self.shift.relabel(y)

    def __len__(self) -> int:
        return self.indices.numel()  # ten times as fast as len() of a tensor, and needed nine times for each job

    def shifted(self) -> Shard:
        """This shard with its shift applied, over a small data set of its own; the shard itself if it has no shift."""
        if self.shift is None:
            return self
        x, y = self.dataset.batch(self.indices)
        rows = torch.arange(len(self.indices))
        small = replace(
            self.dataset,
            x=self.shift.apply(x),
            y=self.shift.relabel(y),
            train_indices=rows,
            test_indices=rows[:0],
            groups=None,
            edges=None,
        )
        return Shard(small, rows)

    def split(self, share: float, seed: int, *, by_class: bool = False) -> tuple[Shard, Shard]:
        """Two shards, the second with `share` of the examples, drawn by seed: for a client's own validation part.

        `by_class`: with `share` of each class, up to one example.
        """
        order = torch.randperm(len(self), generator=torch.Generator().manual_seed(seed))
        cut = len(self) - round(share * len(self))
        if by_class and self.dataset.classes:
            order = order[torch.from_numpy(_spread(self.dataset.y[self.indices[order]].numpy(), len(self) - cut))]
        first, second = order[:cut].sort().values, order[cut:].sort().values
        return replace(self, indices=self.indices[first]), replace(self, indices=self.indices[second])

    def __repr__(self) -> str:
        shift = f", {self.shift}" if self.shift is not None else ""
        return f"<Shard of {self.dataset.name}: {len(self)} examples{shift}>"


def largest_remainder(exact: npt.NDArray[np.float64], total: int) -> npt.NDArray[np.int64]:
    """Whole numbers near `exact`, with the sum `total`, which is also the sum of `exact`.

    >>> largest_remainder(np.array([1.6, 1.6, 0.8]), 4).tolist()
    [2, 1, 1]
    """
    given = np.floor(exact).astype(np.int64)
    largest = np.argsort(given - exact, kind="stable")[: total - int(given.sum())]
    given[largest] += 1
    return given


def _spread(labels: npt.NDArray[np.int64], last: int) -> npt.NDArray[np.int64]:
    """An order of places in which the last `last` ones have all labels in proportion."""
    _, numbers, counts = np.unique(labels, return_inverse=True, return_counts=True)
    wanted = largest_remainder(counts * np.float64(last / max(len(labels), 1)), last)
    order = np.argsort(numbers, kind="stable")
    place = np.arange(len(labels)) - np.repeat(np.cumsum(counts) - counts, counts)  # rank of each within its label
    later = place >= np.repeat(counts - wanted, counts)
    return np.concatenate([order[~later], order[later]])
