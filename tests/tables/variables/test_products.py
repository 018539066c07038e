"""Sums of squares and of products against Python's fractions."""

from fractions import Fraction

import numpy as np
import pytest

from p2pfl.tables.variables.products import exact_products, exact_squares


@pytest.mark.slow
@pytest.mark.parametrize("rows", [0, 1, 4200])
def test_products_are_exact(rows):
    rng = np.random.default_rng(rows)
    left = rng.normal(size=(rows, 3)) * [1e-9, 1e12, 0] + [0, 1e13, 0]
    right = np.c_[rng.integers(0, 2, rows), 1 + rng.random(rows)]
    exact = [[[Fraction(value) for value in column] for column in each.T.tolist()] for each in (left, right)]
    expected = [[sum(a * b for a, b in zip(one, other, strict=True)) for other in exact[1]] for one in exact[0]]
    assert exact_products(left, right) == expected


def test_squares_are_exact():
    values = 2.0**32 * (1 + np.random.default_rng(0).random(300))
    assert exact_squares(values, "x") == sum(Fraction(value) ** 2 for value in values.tolist())
