"""Finds the rows that sums fit exactly. If a combination of columns is zero in all rows but one, that row has the
leverage 1, and the sums can be solved for its values. D. C. Hoaglin, R. E. Welsch: "The hat matrix", 1978.
"""

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.tables.sums.added import AddedBlock

__all__ = ["BlockFit", "basis_of", "fitted_rows"]

_NEAR_ONE = 0.99  # cubic splines of skewed real columns reach 0.95
_ROUNDING = 1e-10  # a singular value of columns of length 1
_GRAM_ROUNDING = 1e-13  # an eigenvalue, as a share of the largest
_PASSES = 5
_Mask = NDArray[np.bool_]


def basis_of(matrix: Numbers, lengths: Numbers | None = None) -> Numbers:
    """Orthonormal columns with the same span. `lengths`: those of the columns before anything was subtracted."""
    lengths = np.linalg.norm(matrix, axis=0) if lengths is None else lengths
    vectors, sizes, _ = np.linalg.svd(matrix / np.where(lengths > 0, lengths, 1.0), full_matrices=False)
    return np.asarray(vectors[:, sizes > _ROUNDING])


def fitted_rows(basis: Numbers, owners: Counts) -> _Mask:
    """The rows of each person who has nearly all of some vector in the span. `owners`: persons from 0."""
    totals = np.bincount(owners, np.einsum("ij,ij->i", basis, basis))
    is_fitted = totals > _NEAR_ONE
    for person in np.flatnonzero(is_fitted & (np.bincount(owners) > 1)):
        is_fitted[person] = np.linalg.norm(basis[owners == person], 2) ** 2 > _NEAR_ONE
    return np.asarray(is_fitted[owners])


class BlockFit:
    """The leverages of a site's block, alone and among the rows of the other sites.

    Each site offers a `support`: the products of the columns over those rows that it does not fit exactly by itself.
    That is less than it really adds, so a leverage against the total is an upper bound.
    """

    def __init__(self, block: AddedBlock, owners: Counts, random: np.random.Generator) -> None:
        """`owners`: the person of each row of the table. `random` must be secret, and the same for the same block."""
        self._owners = np.unique(owners[block.rows], return_inverse=True)[1]
        weights = np.ones(len(block.rows)) if block.weights is None else block.weights
        self._matrix = block.values * np.sqrt(weights)[:, None]
        self._lengths = np.linalg.norm(self._matrix, axis=0)
        self._gain = np.ones(len(weights))
        if block.strata is not None:
            self._centre(block.values, weights, block.strata)
        self.alone = self._fitted(np.ones(len(weights), bool))
        """The rows that this site's sums would fit exactly, were there no others."""
        # With equal weights, the real sums less this would be the products of just the rows that are left out.
        safe = self._safe()
        blurred = self._matrix[safe] * np.sqrt(random.uniform(0.5, 1.0, (int(safe.sum()), 1)))
        self.support: Numbers = blurred.T @ blurred

    def _centre(self, values: Numbers, weights: Numbers, strata: Counts) -> None:
        """Take out the mean of each stratum, as its baseline does."""
        totals = np.bincount(strata, weights)[strata]
        for column, own in zip(self._matrix.T, values.T, strict=True):
            column[:] = (own - np.bincount(strata, weights * own)[strata] / totals) * np.sqrt(weights)
        self._matrix[:, np.linalg.norm(self._matrix, axis=0) <= _ROUNDING * self._lengths] = 0.0
        # A row that differs from its stratum moves the mean too, which leaves it only this share of its leverage.
        self._gain = 1 / np.sqrt(np.maximum(1 - weights / totals, 0.5))

    def _fitted(self, rows: _Mask) -> _Mask:
        found = np.zeros(len(rows), bool)
        if rows.any():
            basis = basis_of(self._matrix[rows], self._lengths)
            found[rows] = fitted_rows(basis * self._gain[rows, None], self._owners[rows])
        return found

    def _safe(self) -> _Mask:
        """Rows of which none is fitted exactly among the others."""
        safe, fitted = ~self.alone, self.alone
        for _ in range(_PASSES):
            if not fitted.any():
                return safe
            fitted = self._fitted(safe)
            safe = safe & ~fitted
        return np.zeros(len(safe), bool)

    def among(self, total: Numbers) -> tuple[_Mask, float]:
        """The rows that are fitted exactly at all sites together, and this site's largest share of any estimate.

        `total`: the sum of the supports of all sites.
        """
        if not len(self._matrix):
            return self.alone, 0.0
        lengths = np.sqrt(np.square(self._lengths) + np.abs(np.diag(total)))
        lengths[lengths == 0] = 1.0
        sizes, vectors = np.linalg.eigh((total - self.support) / np.outer(lengths, lengths))
        kept = sizes > _GRAM_ROUNDING * max(1.0, sizes[-1])
        others = (vectors[:, kept] * np.sqrt(sizes[kept])).T
        pooled = basis_of(np.vstack([self._matrix / lengths, others]), np.ones(len(lengths)))
        own = pooled[: len(self._matrix)]
        share = float(np.linalg.eigvalsh(own.T @ own).max(initial=0.0))
        return fitted_rows(own * self._gain[:, None], self._owners) & self.alone, share
