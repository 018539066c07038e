"""A model's predictions for held-out rows. Needs no torch."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pfl.data.held_out import RowUnits
from p2pfl.learn.metrics.definitions import METRICS, Floats, log_odds, placements, tally

__all__ = ["Predictions"]


@dataclass(frozen=True, slots=True, eq=False)
class Predictions:
    """Logits (rows, classes) with integer targets (rows,), or numbers (rows, outputs) with targets of that shape."""

    outputs: Floats
    targets: npt.NDArray[np.int64] | Floats
    units: RowUnits | None = None
    """The person or the time of each row. None: the rows are independent."""

    @classmethod
    def joined(cls, parts: Sequence[Predictions]) -> Predictions:
        """The rows of all parts, of which there is at least one. Parts share their times, and no other units."""
        units = parts[0].units
        if units is not None and units.kind == "times":
            units = RowUnits("times", np.concatenate([each.units.keys for each in parts if each.units]))
        else:
            keys = [np.unique(each.clusters, return_inverse=True)[1] * len(parts) + at for at, each in enumerate(parts)]
            units = RowUnits(units.kind if units else "rows", np.concatenate(keys))
        outputs, targets = zip(*((each.outputs, each.targets) for each in parts), strict=True)
        return cls(np.concatenate(outputs), np.concatenate(targets), units)

    def take(self, rows: npt.NDArray[np.bool_]) -> Predictions:
        """The predictions for some of the rows."""
        return Predictions(self.outputs[rows], self.targets[rows], self.units and self.units.take(rows))

    @property
    def of_classes(self) -> bool:
        """Whether the targets are classes."""
        return self.targets.dtype.kind == "i"

    @property
    def finite(self) -> bool:
        """Whether all outputs are finite numbers."""
        return bool(np.isfinite(self.outputs).all())

    @property
    def clusters(self) -> npt.NDArray[np.int64]:
        """The key of each row's unit, as an interval counts them."""
        return np.arange(len(self.targets)) if self.units is None else self.units.clusters

    def value(self, metric: str) -> float:
        """The metric with this name. NaN if it is not defined for these rows."""
        return METRICS[metric].of(self.outputs, self.targets)

    def by_row(self, metric: str) -> Floats:
        """The part that each row has in `accuracy`, `auc` or, as its negative squared error, in `rmse`."""
        if not self.finite:
            return np.full(len(self.targets), math.nan)
        if metric == "rmse":
            return np.asarray(-np.square(self.outputs - self.targets).mean(axis=1))
        if metric == "accuracy":
            return np.asarray(self.outputs.argmax(axis=1) == self.targets, dtype=np.float64)
        ranked = ((odds, self.targets == each) for each, odds in log_odds(self.outputs).items())
        areas = [_area_by_row(odds, has) for odds, has in ranked if 0 < has.sum() < len(has)]
        return np.mean(areas, axis=0) if areas else np.full(len(self.targets), math.nan)


def _area_by_row(scores: Floats, positive: npt.NDArray[np.bool_]) -> Floats:
    """Values whose mean is the area under the ROC curve, and whose standard error is that of the area.

    They are made of each row's share of correctly ordered pairs, as in the test of DeLong and others (1988).
    """
    _, place = np.unique(scores, return_inverse=True)
    good, bad = tally(place, positive, len(scores))
    beaten, beating = placements(good, bad)
    shares = np.where(positive, beaten[place], beating[place])
    area = shares[positive].mean()
    return np.asarray(area + (shares - area) * len(scores) / np.where(positive, good.sum(), bad.sum()))
