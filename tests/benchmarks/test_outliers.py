"""The benchmark of accidents in small: on digits, a group that skips an outlier keeps up with a loop without it."""

from dataclasses import replace

import pytest

from tests.benchmarks.outliers import ACCIDENTS, MOST_BEHIND, Trial, by_hand, in_group

pytestmark = pytest.mark.slow
SMALL = Trial("digits", rows=(300,) * 4, rounds=4, concentration=10, optimizer="SGD", first_round=2)
USUAL = [("rate", 32), ("inputs", 8)]
CASES = [(accident, bits) for accident in ACCIDENTS for bits in (32, 8)]


@pytest.mark.parametrize(
    ("accident", "bits"), [pytest.param(*case, marks=() if case in USUAL else pytest.mark.full) for case in CASES]
)
def test_skip_ends_within_a_point_of_training_without_the_site(accident, bits):
    found = in_group(replace(SMALL, accident=accident), outliers="skip", bits=bits)
    wanted = by_hand(replace(SMALL, accident=ACCIDENTS[0]))
    assert wanted > 70 and abs(found.accuracy - wanted) <= MOST_BEHIND
    assert found.sat_out == 2
