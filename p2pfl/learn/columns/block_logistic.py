"""Logistic or linear regression whose columns are split into blocks, each of which takes its own steps.

The loss of a row is log(1 + exp(z)) - y z. Its second derivative in z is at most 1/4. So a step by the inverse of X'X/4
never overshoots, and needs no learning rate: D. Böhning and B. Lindsay: "Monotonicity of Quadratic-Approximation
Algorithms", Annals of the Institute of Statistical Mathematics 40, 1988, https://doi.org/10.1007/BF00049423. When k
blocks step at the same time, each uses k times its own X'X, which is as safe. The momentum is that of Y. Nesterov: "A
Method of Solving a Convex Programming Problem with Convergence Rate O(1/k²)", 1983.
"""

from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

__all__ = ["LOGISTIC", "SQUARED", "Block", "Coefficients", "Floats", "momentum", "sigmoid"]

Floats = npt.NDArray[np.float64]
LOGISTIC, SQUARED = 0.25, 1.0
"""The largest second derivative of the logistic loss, and of half the squared error."""


class Coefficients(NamedTuple):
    """Coefficients of some columns. The arrays are not written to."""

    settled: Floats
    ahead: Floats  # extrapolated by the momentum: gradients are taken here, and this is the final model

    @classmethod
    def zeros(cls, columns: int) -> Self:
        return cls(np.zeros(columns), np.zeros(columns))


@dataclass(frozen=True, slots=True, eq=False)
class Block:
    """Some of the columns, with the constants that their coefficients' steps need."""

    inverse: Floats  # (columns, columns) inverse of the upper bound of the curvature
    penalty: Floats  # (columns,) l2 penalty: half of it times the squared coefficient is added to the loss

    @classmethod
    def of(cls, x: Floats, l2: float, blocks: int, *, intercept: bool = False, curvature: float = LOGISTIC) -> Self:
        """The block for x of shape (rows, columns), when `blocks` blocks step at the same time.

        `intercept`: the last column is all ones, and its coefficient is not penalised.
        """
        penalty = np.full(x.shape[1], l2)
        if intercept:
            penalty[-1] = 0
        bound = x.T @ x * (blocks * curvature) + np.diag(penalty)
        return cls(np.linalg.pinv(bound, hermitian=True).astype(np.float64), penalty)

    def step(self, at: Coefficients, gradient: Floats, momentum: float) -> Coefficients:
        """One step from `at`. The gradient is x' times the residuals of the scores from the columns of all blocks."""
        settled = at.ahead - self.inverse @ (gradient + self.penalty * at.ahead)
        return Coefficients(settled, settled + momentum * (settled - at.settled))


def momentum(round: int, rounds: int) -> float:
    """Nesterov's momentum after a round, counted from 0. After the last of `rounds` it is 0."""
    return 0.0 if round + 1 >= rounds else round / (round + 3)


def sigmoid(z: Floats) -> Floats:
    """The probability of the second class."""
    found: Floats = 0.5 + 0.5 * np.tanh(z / 2)
    return found
