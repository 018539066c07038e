"""The losses of boosted trees, with their derivatives as integers, whose sums do not depend on the order of the rows.

Scores have the shape (rows, outputs). Labels are class numbers, or values that the caller has standardised.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pfl.data.site_table import Counts, Numbers

__all__ = ["FRACTION_BITS", "LARGEST_CURVATURE", "ONE", "TreeObjective", "fixed"]

FRACTION_BITS = 24
ONE = 1 << FRACTION_BITS
"""The integer that stands for 1."""
LARGEST_CURVATURE = 8
"""The upper limit of a second derivative. The lower one is 0."""


def fixed(values: Numbers) -> Counts:
    """Round to integers with 24 bits after the point."""
    found: Counts = np.rint(values * ONE).astype(np.int64)
    return found


@dataclass(frozen=True, slots=True)
class TreeObjective:
    """A loss, and the number of scores that a row has: one for each class with `softmax`, and otherwise one."""

    loss: Literal["logistic", "softmax", "squared", "absolute"]
    outputs: int = 1

    @classmethod
    def of(cls, classes: int | None, *, absolute: bool = False) -> TreeObjective:
        """The objective for so many classes; None: for a regression."""
        if classes is None:
            return cls("absolute" if absolute else "squared")
        return cls("logistic") if classes <= 2 else cls("softmax", classes)

    def predictions(self, scores: Numbers) -> Numbers:
        """(rows, outputs) values or probabilities. `logistic` gives the probability of the second class."""
        if self.loss == "logistic":
            return 1 / (1 + np.exp(-np.maximum(scores, -700)))
        if self.loss == "softmax":
            powers: Numbers = np.exp(scores - scores.max(1, keepdims=True))
            powers /= powers.cumsum(1)[:, -1:]  # unlike `sum`, this adds in one order for any shape
            return powers
        return scores

    def targets(self, labels: Numbers) -> Numbers:
        """(rows, outputs) the predictions of a perfect model."""
        if self.loss == "softmax":
            return np.equal.outer(labels, np.arange(self.outputs)).astype(np.float64)
        return labels[:, None].astype(np.float64)

    def derivatives(self, scores: Numbers, labels: Numbers) -> Counts:
        """(outputs, rows, 2) the first and second derivatives, `fixed`. They are those of XGBoost.

        The absolute error has no second derivative. It takes 1 / |error| instead, as in Weiszfeld's method, so that a
        leaf steps towards the median of its rows.
        """
        predicted = self.predictions(scores)
        first = predicted - self.targets(labels)
        if self.loss == "absolute":
            first, second = np.sign(first), 1 / np.maximum(np.abs(first), 1 / LARGEST_CURVATURE)
        elif self.loss == "squared":
            second = np.ones_like(first)
        else:
            second = predicted * (1 - predicted) * (2 if self.loss == "softmax" else 1)
        return fixed(np.stack([first.T, second.T], 2))

    def losses(self, scores: Numbers, labels: Numbers) -> Numbers:
        """(rows,) the cross-entropy, or the squared or absolute error."""
        found: Numbers
        if self.loss == "logistic":
            found = np.logaddexp(0, scores[:, 0]) - labels * scores[:, 0]
        elif self.loss == "softmax":
            found = np.logaddexp.reduce(scores, 1) - scores[np.arange(len(labels)), labels.astype(np.int64)]
        else:
            found = np.abs(scores[:, 0] - labels) ** (2 if self.loss == "squared" else 1)
        return found
