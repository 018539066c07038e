"""The mathematics of a joint preparation: what each site adds to one sum, and the statistics of the total.

Simulations and hosts use the same functions, and the sums are exact. So both get the same bytes.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pfl.data.classes import union, united_classes
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.names import columns_of
from p2pfl.data.scaling import LARGE, Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.errors import require

__all__ = ["ColumnMoments", "Sums", "is_total", "label_moments", "label_scale", "prepared", "summand", "united"]

_SUMS = 4  # for each feature: cells, their total, the total of their squares, and the cells that are not 0 or 1
_UNIT = 1 << 64  # of the numbers in a masked sum
_NUMBERS = 1 << 20  # that are summed up at a time
_CONSTANT = 1e-7  # largest deviation of a constant, as a share of its mean: float32 rounding causes it
_NOTHING = (Fraction(0),) * _SUMS

_ROWS, _LABEL = "(the rows)", "(the label)"

_Floats = npt.NDArray[np.float64]
Sums = Mapping[str, Sequence[Fraction]]
"""The sums of each column, by its name."""


class ColumnMoments(NamedTuple):
    """The pooled statistics of one column."""

    cells: int
    mean: float
    deviation: float
    is_flag: bool
    """Whether all cells are 0 or 1."""

    @classmethod
    def of(cls, sums: Sequence[Fraction]) -> ColumnMoments:
        """The statistics that the sums of a column give."""
        cells, total, squares, others = sums
        if cells <= 0:
            return cls(0, 0.0, 0.0, is_flag=True)
        mean = total / cells
        return cls(int(cells), float(mean), math.sqrt(max(float(squares / cells - mean**2), 0)), not others)

    @property
    def is_large(self) -> bool:
        """Whether gradient descent often fails on such numbers."""
        return math.hypot(self.mean, self.deviation) > LARGE

    @property
    def scale(self) -> tuple[float, float]:
        """The mean to subtract, and the divisor. Flags stay as they are."""
        if self.is_flag:
            return 0.0, 1.0
        varies = self.deviation > _CONSTANT * abs(self.mean)
        return _single(self.mean), _single(self.deviation if varies else max(abs(self.mean), 1))


def _single(value: float) -> float:
    """The number with the seven digits that a model can tell apart."""
    return float(f"{value:.7g}")


def summand(dataset: Dataset, outline: DataSchema, min_rows: int) -> Sums:
    """A site's part of the sum, from its training rows. `outline`: the features, as the first site has them.

    Categories add nothing. Nor does a column with fewer than `min_rows` cells, unless the whole table is that short.
    If the data name persons, the cells of each count once.
    """
    rows, names = dataset.train_indices.numpy(), _names(outline)
    blocks = _blocks(dataset, rows, by_pixel=outline.image_scale == "pixel")
    found = _sums(blocks, len(dataset.features) or len(names))
    least = min_rows if dataset.train.units >= min_rows else 1
    for place, missing in dataset.gaps.items():
        if Shard(dataset, dataset.train_indices[~missing[rows]]).units < least:
            found[place] = _NOTHING
    own = dict(zip(dataset.features if outline.features and dataset.features else names, found, strict=True))
    categories = {
        f"{each.name}={value}" for each in dataset.columns if each.kind == "categories" for value in each.values
    }
    columns = {name: _NOTHING if name in categories else own.get(name, _NOTHING) for name in names}
    return {_ROWS: [Fraction(len(rows))], **columns, _LABEL: _label_sums(dataset)}


def _names(kind: DataSchema) -> Sequence[str]:
    return kind.features or [f"feature {place}" for place in range(kind.width)]


def is_total(total: Sums, outline: DataSchema) -> bool:
    """Whether a total has the sums that `summand` gives for this outline."""
    lengths = {_ROWS: 1} | dict.fromkeys((*_names(outline), _LABEL), _SUMS)
    return {name: len(sums) for name, sums in total.items()} == lengths and total[_ROWS][0] >= 1


def label_moments(dataset: Dataset) -> ColumnMoments:
    """The statistics of the training labels of one data set."""
    return ColumnMoments.of(_label_sums(dataset))


def _label_sums(dataset: Dataset) -> Sequence[Fraction]:
    if not dataset.y.is_floating_point() or dataset.y[0].numel() != 1 or dataset.sizes:
        return _NOTHING
    return _sums(iter([dataset.y[dataset.train_indices].double().numpy().reshape(-1, 1)]), 1)[0]


def _blocks(dataset: Dataset, rows: npt.NDArray[np.int64], *, by_pixel: bool) -> Iterator[_Floats]:
    """Some rows at a time, with a column for each feature, channel or pixel. Missing cells are NaN."""
    x, gaps = dataset.x.numpy(), dataset.gaps
    by_channel = x.ndim == 4 and not by_pixel
    size = max(1, _NUMBERS // math.prod(x.shape[1:]))
    for start in range(0, len(rows), size):
        some = rows[start : start + size]
        block = x[some].astype(np.float64)
        for place, missing in gaps.items():
            block[missing[some], place] = np.nan
        yield np.moveaxis(block, 1, -1).reshape(-1, x.shape[1]) if by_channel else block.reshape(len(some), -1)


def _sums(blocks: Iterator[_Floats], width: int) -> list[Sequence[Fraction]]:
    """The sums of each column. They are taken around a value of the column, so that a large mean costs no digits."""
    found, centre = np.zeros((_SUMS, width)), np.full(width, np.nan)
    for block in blocks:
        there = ~np.isnan(block)
        centre = np.where(np.isnan(centre), block[there.argmax(0), np.arange(width)], centre)
        near = np.where(there, block - centre, 0)
        found += there.sum(0), near.sum(0), np.square(near).sum(0), (there & (block != 0) & (block != 1)).sum(0)
    return [_exact(*map(Fraction, (at, *sums))) for at, sums in zip(np.nan_to_num(centre), found.T, strict=True)]


def _exact(at: Fraction, cells: Fraction, near: Fraction, squares: Fraction, others: Fraction) -> list[Fraction]:
    sums = (cells, near + cells * at, squares + 2 * at * near + cells * at**2, others)
    return [Fraction(round(each * _UNIT), _UNIT) for each in sums]


def united(outline: DataSchema, sites: Sequence[DataSchema]) -> DataSchema:
    """The outline with the categories and classes that any site names. A value keeps its first spelling."""
    columns = columns_of(outline.features)
    theirs = [columns_of(site.features) for site in sites]
    features: list[str] = []
    for name, values in columns.items():
        named = union([values, *(each.get(name, []) for each in theirs)])
        features += [f"{name}={value}" for value in named] if values else [name]
    rare = "every value of every column has too few rows to leave its site; list the values in data.categories"
    require(bool(features) or not outline.features, rare)
    classes = united_classes(outline, [site.classes for site in sites])
    shape = (len(features),) if features else outline.shape
    codebook = next((site.codebook for site in (outline, *sites) if site.codebook), "")
    kind = replace(outline, features=tuple(features), classes=classes, shape=shape, codebook=codebook)
    return replace(kind, class_values=False)


def prepared(
    kind: DataSchema, total: Sums, standardise: bool | Literal["auto"], *, raw: Collection[int] = (), label: bool
) -> DataSchema:
    """A united description with the statistics that follow from the total of all summands.

    `raw`: places of features that must not be scaled; `label`: whether a numeric label may be.
    """
    columns = [ColumnMoments.of(total.get(name, _NOTHING)) for name in _names(kind)]
    scales = [(0.0, 1.0) if place in raw else column.scale for place, column in enumerate(columns)]
    large = len(kind.shape) == 1 and any(column.is_large for column in columns)
    scaling = None
    if standardise is True or (standardise == "auto" and large):
        scaling = Scaling(*zip(*scales, strict=True))
    elif standardise == "auto" and kind.image_scale:
        means, deviations = np.array([(column.mean, column.deviation) for column in columns]).T
        by_pixel = kind.image_scale == "pixel"
        scaling = Scaling.of_image_moments(means, means**2 + deviations**2, kind.shape[0], by_pixel=by_pixel)
    return replace(
        kind,
        scaling=scaling,
        image_scale="",
        fills=tuple(_single(column.mean) for column in columns) if kind.features else (),
        label_scale=label_scale(ColumnMoments.of(total[_LABEL]), standardise) if label else None,
        rows=int(total[_ROWS][0]),
    )


def label_scale(label: ColumnMoments, standardise: bool | Literal["auto"]) -> tuple[float, float] | None:
    """The mean and the divisor for a numeric label; None if it stays as it is."""
    far = label.is_large or 0 < label.deviation < 1 / LARGE
    return label.scale if not label.is_flag and (standardise is True or (standardise == "auto" and far)) else None
