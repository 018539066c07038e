"""The tails of distributions against scipy."""

import pytest
from scipy import stats

from p2pfl.tables.regression.tails import chi_squared_tail, critical_value, two_sided

STATISTICS = (0.0, 1e-9, 0.3, -1.0, 1.7, 1.96, -2.5, 6.0, 30.0, 1e4)


@pytest.mark.slow
@pytest.mark.parametrize("freedom", [None, 1, 2, 7, 150, 40_000])
def test_p_values_and_critical_values_equal_those_of_scipy(freedom):
    law = stats.norm() if freedom is None else stats.t(freedom)
    expected = [2 * law.sf(abs(each)) for each in STATISTICS]
    assert [two_sided(each, freedom) for each in STATISTICS] == pytest.approx(expected, rel=1e-8, abs=1e-300)
    assert critical_value(freedom) == pytest.approx(law.isf(0.025), rel=1e-9)


@pytest.mark.parametrize("freedom", [1, 2, 5, 19])
def test_the_chi_squared_tail_equals_that_of_scipy(freedom):
    values = [abs(each) for each in STATISTICS]
    expected = stats.chi2(freedom).sf(values)
    assert [chi_squared_tail(each, freedom) for each in values] == pytest.approx(expected, rel=1e-11, abs=1e-300)
