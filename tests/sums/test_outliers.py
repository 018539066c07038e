"""The limits of the rule for outliers, and the norms that it compares."""

import numpy as np
import pytest

from p2pfl.sums.outliers import NO_NORMS, Peaks, WeightedChange, coarse, excess_of
from p2pfl.sums.protocols.ranges import EXACT_BYTES, EXACT_RANGES, exact_totals, masked_extents, own_and_others
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.values import TreeAddend

OTHERS = WeightedChange(300.0, (1.0, 2.0))


@pytest.mark.parametrize(
    ("weight", "peak", "limit"),
    [(40, 0, 15), (48, 0, 12.5), (200, 0, 20), (3, 0, 200), (100, 7, 21)],
    ids=["small", "less small", "large", "tiny", "peak"],
)
def test_a_norm_is_too_long_only_above_all_limits(weight, peak, limit):
    def part(norms):
        excess = excess_of(WeightedChange(weight, norms), OTHERS, 3, (peak, 2 * peak))
        return excess and excess.part

    assert part((0.99 * limit, 1.98 * limit)) is None
    assert (part((1.01 * limit, 0)), part((0, 2.02 * limit))) == ("parameters", "buffers")


def test_among_many_a_light_site_still_has_ten_times_the_typical_norm():
    others = WeightedChange(3.0, (1.0, 0.0))
    assert [bool(excess_of(WeightedChange(1, (norm, 0)), others, 1, NO_NORMS)) for norm in (9.9, 10.1)] == [False, True]


def test_a_weight_is_too_large_from_a_thousand_times_the_others():
    assert [bool(excess_of(WeightedChange(w, NO_NORMS), OTHERS, 3, NO_NORMS)) for w in (3e5, 3.1e5)] == [False, True]


def test_the_rounding_of_a_statistic_that_is_right_already_is_no_scale():
    moving = WeightedChange(30, (1.0, 2.0))
    for norm, is_scale in ((1e-8, False), (1e-3, True)):
        resting = WeightedChange(10, (1.0, norm))
        assert bool(excess_of(moving, resting, 2, NO_NORMS)) == is_scale
        assert excess_of(moving, resting, 2, peak=(0.0, 0.1)), "the others have converged"


def test_the_peak_of_a_whole_model_follows_from_those_of_its_fragments():
    peaks = Peaks()
    for norms, fragment in (((3, 0), 0), ((1, 0), 0), ((4, 1), 1)):
        peaks.note(norms, fragment)
    assert (peaks.of(0), peaks.of(2), peaks.of()) == ((3, 0), NO_NORMS, (5, 1))


def measured(weight, norms, secret):
    flat = FlatTree.of(np.ones(4, np.float32))
    encoding = TreeEncoding(flat.layout, True, True, finds_outliers=True)
    return encoding.measurement(TreeAddend(flat.content, weight), flat.content, secret, secret, norms)


def test_a_member_subtracts_a_huge_part_without_losing_the_others():
    parts = [measured(1e3, (1e18, 1e40), b"a"), measured(2.0, (1e-6, 0.0), b"b")]
    totals = exact_totals(masked_extents(each.extents, "", {}, b"", *each[1:]) for each in parts)
    _, rest = own_and_others(parts[0], totals)
    others = WeightedChange.of(rest)
    light, _ = own_and_others(parts[1], totals)
    assert rest[1:] == light[1:] and 0 < rest[0] - light[0] < light[0] / 100
    assert 2 < others.weight < 4 and 1e-6 < others.norms[0] < 1.5e-6 and others.norms[1] == 0


def test_the_total_weight_does_not_vary_from_round_to_round():
    flat = FlatTree.of(np.ones(4, np.float32))
    encoding = TreeEncoding(flat.layout, True, True, finds_outliers=True)
    weights = set()
    for secret in range(20):
        part = encoding.measurement(TreeAddend(flat.content, 700.0), flat.content, bytes([secret]), b"lasting")
        weights.add(exact_totals([masked_extents(part.extents, "", {}, b"", *part[1:])])[: EXACT_BYTES // EXACT_RANGES])
    assert len(weights) <= 2


def test_a_part_shows_no_digits_of_a_norm_and_has_a_new_blur_for_each_secret():
    assert coarse(6.8) == coarse(7.9) != coarse(8.1)
    first, second, third = (measured(1.0, (norm, 1.0), key) for norm, key in ((6.8, b"a"), (7.9, b"a"), (7.9, b"b")))
    assert np.array_equal(first.extents, second.extents)
    assert len({*(first.factors[:EXACT_RANGES] / first.factors[0]), third.factors[1] / third.factors[0]}) == 4
