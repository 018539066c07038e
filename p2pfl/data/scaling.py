"""Scales features that are far from 1, by a mean and a divisor for each. All hosts of a course use the same ones."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["LARGE", "Scaling"]


LARGE = 10.0
"""Root mean square of a feature above which plain gradient descent often fails."""

_BLOCK = 1 << 16  # rows that are summed up at a time, if they are short
_NUMBERS = 1 << 20  # numbers that are summed up at a time
_NARROWEST = 1e-3  # smallest divisor, as a share of the feature's mean: other hosts may have a wider spread
_FLATTEST = 0.05  # smallest divisor of a pixel, as a share of its channel's: other images may vary where these do not
_CONSTANT = 1e-6  # largest deviation of a constant, as a share of its mean: float32 rounding causes it


@dataclass(frozen=True, slots=True)
class Scaling:
    """A mean to subtract from each feature, and a divisor."""

    means: tuple[float, ...]
    divisors: tuple[float, ...]

    @classmethod
    def needed(cls, x: Tensor, features: Sequence[str] = (), rows: Tensor | None = None) -> Scaling | None:
        """The scaling that these examples need; None if they are no table of numbers, or if no feature is far from 1.

        `features`: their names, if they have some; "town=Bern" is always 0 or 1. Features that are 0 or 1 stay as they
        are. `rows`: the rows of x that count; by default all. A divisor has two digits, and a mean is given to a tenth
        of its divisor.
        """
        if x.dim() != 2 or not x.is_floating_point() or not x.numel():
            return None
        means, squares, flags = _moments(x.numpy(), None if rows is None else rows.numpy())
        if math.sqrt(float(squares.max())) <= LARGE:
            return None
        flags &= (means > 0) | np.array(["=" in name for name in features] or [False] * len(means))
        deviations = np.sqrt(np.maximum(squares - means**2, 0))
        constant = deviations <= _CONSTANT * np.abs(means)
        divisors = np.maximum(deviations, _NARROWEST * np.abs(means))
        usual = float(np.median(divisors[~constant & ~flags])) if (~constant & ~flags).any() else 1.0
        # A constant does not tell its size on other hosts. The best guess is its own size, or that of other features.
        unknown = np.maximum(np.where(means == 0, usual, np.abs(means)), 1)
        divisors = np.where(constant, unknown, divisors)
        pairs = [
            (0.0, 1.0) if flag else _rounded(float(mean), float(divisor))
            for mean, divisor, flag in zip(means, divisors, flags, strict=True)
        ]
        return cls(tuple(mean for mean, _ in pairs), tuple(divisor for _, divisor in pairs))

    @classmethod
    def of_images(cls, x: Tensor, rows: Tensor, *, by_pixel: bool) -> Scaling:
        """The scaling of these rows of images: for each channel, or for each pixel. It is rounded as in `needed`."""
        means, squares, _ = _moments(x.flatten(1).numpy(), rows.numpy())
        return cls.of_image_moments(means, squares, x.shape[1], by_pixel=by_pixel)

    @classmethod
    def of_image_moments(
        cls, means: npt.NDArray[np.float64], squares: npt.NDArray[np.float64], channels: int, *, by_pixel: bool
    ) -> Scaling:
        """As `of_images`, from the mean and the mean square of each pixel. Those of each channel do for its scale."""
        centres, spreads = (each.reshape(channels, -1).mean(1) for each in (means, squares))
        spreads = np.sqrt(np.maximum(spreads - centres**2, 0))
        spreads[spreads <= _CONSTANT * np.abs(centres)] = 1
        if by_pixel:
            deviations = np.sqrt(np.maximum(squares - means**2, 0))
            centres, spreads = means, np.maximum(deviations, _FLATTEST * spreads.repeat(len(means) // channels))
        return cls(*zip(*map(_rounded, centres.tolist(), spreads.tolist(), strict=True), strict=True))

    def apply(self, x: Tensor) -> Tensor:
        """The same examples, scaled. Images have a mean and a divisor for each channel, or for each pixel."""
        shape = self.shape_for(x.shape[1:])
        return (x - x.new_tensor(self.means).reshape(shape)).div_(x.new_tensor(self.divisors).reshape(shape))

    def shape_for(self, example: Sequence[int]) -> tuple[int, ...]:
        """The shape in which the means and the divisors fit an example of this shape."""
        is_by_channel = len(example) == 3 and example[0] == len(self.means)
        return (-1, 1, 1) if is_by_channel else tuple(example)

    def without(self, places: Collection[int]) -> Scaling:
        """The same scaling, but features at these places stay as they are."""
        pairs = enumerate(zip(self.means, self.divisors, strict=True))
        return Scaling(*zip(*((0.0, 1.0) if place in places else pair for place, pair in pairs), strict=True))

    def of(self, places: Sequence[int], width: int) -> Scaling:
        """The scaling of the features at these places among `width` features. Pixels share that of their channel."""
        each = width // len(self.means)
        return Scaling(*(tuple(values[place // each] for place in places) for values in (self.means, self.divisors)))

    def by_name(self, features: Sequence[str]) -> dict[str, tuple[float, float]]:
        """The mean and the divisor of each feature. Features without names are numbered from 0."""
        names = features or [str(number) for number in range(len(self.means))]
        return dict(zip(names, zip(self.means, self.divisors, strict=True), strict=True))


def _moments(
    x: npt.NDArray[np.float32], rows: npt.NDArray[np.int64] | None
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64], npt.NDArray[np.bool_]]:
    """For each column the mean, the mean square, and whether all its values are 0 or 1. `rows`: those that count."""
    count = len(x) if rows is None else len(rows)
    sums, squares = np.zeros(x.shape[1]), np.zeros(x.shape[1])
    flags = np.ones(x.shape[1], bool)
    size = min(_BLOCK, max(1, _NUMBERS // x.shape[1]))
    for start in range(0, count, size):
        some = slice(start, start + size)
        block = x[some if rows is None else rows[some]].astype(np.float64)
        sums += block.sum(0)
        flags &= ((block == 0) | (block == 1)).all(0)
        squares += np.square(block, out=block).sum(0)
    return sums / count, squares / count, flags


def _rounded(mean: float, divisor: float) -> tuple[float, float]:
    digits = 1 - math.floor(math.log10(divisor))
    return round(mean, digits), round(divisor, digits)
