"""Portable arithmetic against numpy."""

import numpy as np

from p2pfl.tables.variables.portable import gram, portable_exp, portable_log, swept


def test_exp_and_log_are_right_to_the_last_digits():
    values = np.random.default_rng(0).uniform(-1, 1, (4, 2000)) * [[1e-9], [1], [30], [700]]
    np.testing.assert_allclose(portable_exp(values), np.exp(values), rtol=5e-16)
    np.testing.assert_allclose(portable_log(np.exp(values)), np.log(np.exp(values)), rtol=1e-15)


def test_a_sweep_inverts_the_independent_columns_and_explains_the_others():
    rng = np.random.default_rng(0)
    free, weights = rng.normal(size=(2500, 4)), rng.random(2500)
    matrix = np.insert(free, 2, free[:, 0] - 3 * free[:, 1], axis=1)
    found, kept = swept(gram(matrix, weights), np.full(5, 1e-8))
    assert kept.tolist() == [True, True, False, True, True]
    np.testing.assert_allclose(found[np.ix_(kept, kept)], np.linalg.inv(free.T * weights @ free), rtol=1e-10)
    np.testing.assert_allclose(found[kept, 2], [1, -3, 0, 0], atol=1e-12)
