"""A sum of encoded vectors is their weighted mean, whatever their sizes and weights are."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.privacy.fixed_grid import Encoding
from p2pfl.privacy.recorded_sums import label_of
from p2pfl.rounds.secure.session import blurred
from p2pfl.sums import encoding as module
from p2pfl.sums.encoding import ScaledEncoding, SumGrid, TensorSpan, WeightedVector, unpacked_ranges
from p2pfl.sums.protocols.ranges import masked_extents, total_ranges

NARROW, WIDE = False, True
SHORT = {"bits": 16, "is_short": True}


def ranges_of(encoding, addends):
    summands = []
    for number, addend in enumerate(addends):
        extents, factors, *_ = blurred(encoding, encoding.extents(addend), str(number).encode())
        summands.append(masked_extents(extents, "me", {}, b"", factors))
    return total_ranges(summands, encoding.range_count)


def total_of(grid, addends):
    total = np.zeros(grid.encoding.size(len(addends[0].vector)), grid.encoding.ring(len(addends)).dtype)
    for number, addend in enumerate(addends):
        words = np.empty_like(total)
        grid.check(grid.encoding.extents(addend))
        list(grid.encoding_steps(words, addend, bytes([number % 256]) * 32))
        total += words
    return total


def averaged(spans, vectors, weights, losses=None, **settings):
    encoding = ScaledEncoding(tuple(TensorSpan(*each) for each in spans), len(vectors), **settings)
    losses = losses or [math.nan] * len(vectors)
    addends = [WeightedVector(np.float32(x), *rest) for x, *rest in zip(vectors, weights, losses, strict=True)]
    grid = SumGrid(encoding, unpacked_ranges(ranges_of(encoding, addends)))
    return grid.decode(total_of(grid, addends), len(addends))


def relative_error(found, vectors, weights):
    plain = np.average(np.float32(vectors).astype(float), axis=0, weights=weights)
    return np.linalg.norm(found - plain) / np.linalg.norm(plain)


@pytest.mark.parametrize("scale", [1e-12, 2e-5, 1.0, 1e12])
@pytest.mark.parametrize("weights", [(10, 10, 10), (10, 3000, 10_000_000), (0.25, 0.5, 0.0), (100,) * 600])
def test_the_mean_is_the_plain_mean_at_any_scale(scale, weights):
    vectors = np.random.default_rng(1).standard_t(5, (len(weights), 300)) * scale
    mean = averaged([(200, NARROW), (100, WIDE)], vectors, weights)
    assert relative_error(mean.vector, vectors, weights) < 1e-5
    assert mean.weight == pytest.approx(sum(weights), rel=1e-12) and mean.clipped == 0


def test_a_large_tensor_does_not_drown_a_small_one():
    vectors = np.random.default_rng(2).normal(size=(4, 150_000)) * np.repeat([1e6, 1e-7], 75_000)
    mean = averaged([(75_000, NARROW)] * 2, vectors, [1, 2, 3, 4]).vector
    assert relative_error(mean[75_000:], vectors[:, 75_000:], [1, 2, 3, 4]) < 1e-6


def test_tensors_beyond_the_limit_share_their_ranges(monkeypatch):
    monkeypatch.setattr(module, "_MAX_RANGES", 2)
    vectors = np.random.default_rng(3).normal(size=(3, 50)) * np.repeat([1, 10, 100, 1, 1], 10)
    assert relative_error(averaged([(10, NARROW)] * 5, vectors, [1, 1, 1]).vector, vectors, [1, 1, 1]) < 1e-6


@pytest.mark.parametrize("settings", [{}, {"bits": 8}, {"bits": 24}, SHORT])
@pytest.mark.parametrize("is_wide", [NARROW, WIDE])
def test_an_entry_that_nobody_has_changed_keeps_its_bits(is_wide, settings):
    model = np.float32([0.0, -0.0, 1e-42, 0.1, 5.0])
    changes = [[0, 0, 0, 0, 7.0], [0, 0, 0, 0, -1.0], [0, 0, 0, 0, 3.0]]
    mean = averaged([(5, is_wide)], changes, [3, 5, 7], **settings).vector
    assert (model + mean)[:4].tobytes() == model[:4].tobytes()


VARIANCES = st.lists(st.sampled_from([0.0, 1e-30, 1e-12, 1e-5, 0.3, 1.0, 1e4]), min_size=6, max_size=6)


@given(
    VARIANCES,
    st.lists(st.tuples(VARIANCES, st.integers(1, 10**7)), min_size=3, max_size=5),
    st.sampled_from([{}, {"bits": 8}, SHORT]),
)
def test_a_variance_never_becomes_negative(before, sites, settings):
    changes = [np.float32(after) - np.float32(before) for after, _ in sites]
    mean = averaged([(6, WIDE)], changes, [weight for _, weight in sites], **settings).vector
    assert (np.float32(before) + mean >= 0).all()


@pytest.mark.parametrize("settings", [{}, {"bits": 8}, {"bits": 16}, {"bits": 24}, SHORT])
@pytest.mark.parametrize("members", [3, 4, 257])
@pytest.mark.parametrize("sign", [1, -1])
def test_a_sum_that_fills_its_range_does_not_wrap_around(sign, members, settings):
    encoding = ScaledEncoding((TensorSpan(50, NARROW), TensorSpan(2, WIDE)), members, **settings)
    addends = [WeightedVector(np.full(52, sign * 0.3, "f"), 7, 0.3)] * members
    grid = SumGrid(encoding, members * encoding.extents(addends[0]))
    assert grid.decode(total_of(grid, addends), members).vector == pytest.approx(sign * 0.3, rel=0.02)


def test_rounding_is_right_on_average():
    mean = averaged([(40_001, NARROW)], [[1.0] + [0.001] * 40_000] * 3, [1, 1, 1], bits=8).vector[1:]
    assert np.count_nonzero(mean) < 30_000 and mean.mean() == pytest.approx(0.001, rel=0.02)


def test_the_loss_is_weighted_and_may_have_any_size_or_sign():
    assert averaged([(1, WIDE)], [[0]] * 3, [1, 2, 5], [1e9, -3.0, 0.5]).loss == pytest.approx((1e9 - 6 + 2.5) / 8)
    assert averaged([(1, WIDE)], [[0]] * 3, [1, 1, 2], [99.0, 1.0, 1.0], most_loss=5).loss == pytest.approx(2.0)
    assert math.isnan(averaged([(1, WIDE)], [[0]] * 3, [1, 1, 1]).loss)


def test_a_clip_that_the_course_sets_cuts_weighted_entries():
    mean = averaged([(4, NARROW)], [[-9, 0.1, 0.9, 9]] * 3, [50] * 3, clip=0.5, clip_weight=100)
    assert mean.vector == pytest.approx([-1, 0.1, 0.9, 1], abs=1e-6) and mean.clipped == pytest.approx(0.5)


@pytest.mark.parametrize("clip", [0.0, 0.5])
@pytest.mark.parametrize("covered", [0, 70_050, 140_100])
def test_a_base_is_subtracted_and_added_as_if_in_passes_of_their_own(covered, clip):
    vector, base = np.random.default_rng(4).normal(size=(2, 140_100)).astype("f")
    base[covered:] = 0
    spans = (TensorSpan(70_000, NARROW), TensorSpan(100, WIDE), TensorSpan(70_000, NARROW))
    encoding = ScaledEncoding(spans, 3, clip=clip)
    based = WeightedVector(vector, 2.0, base=base[:covered])
    plain = WeightedVector(vector - base, 2.0)
    vector.flags.writeable = base.flags.writeable = False
    assert np.array_equal(encoding.extents(based), encoding.extents(plain))
    grid = SumGrid(encoding, unpacked_ranges(ranges_of(encoding, [based])))
    total = total_of(grid, [based])
    assert np.array_equal(total, total_of(grid, [plain]))
    assert np.array_equal(grid.decode(total, 1, base[:covered]).vector, grid.decode(total, 1).vector + base)


def test_a_member_refuses_ranges_that_its_vector_exceeds():
    encoding = ScaledEncoding((TensorSpan(2, NARROW),), 3)
    with pytest.raises(AggregationAborted, match="ranges"):
        SumGrid(encoding, np.array([9.0, 0.0, 5.9])).check(encoding.extents(WeightedVector(np.float32([1, -2]), 3)))


@pytest.mark.parametrize("ranges", [[1.0, 1.0], [1.0, 1.0, -1.0], [math.nan, 1.0, 1.0], [1.0, 1.0, math.inf]])
def test_impossible_ranges_are_refused(ranges):
    with pytest.raises(RemoteProtocolError, match="ranges"):
        SumGrid(ScaledEncoding((TensorSpan(2, NARROW),), 3), np.array(ranges))


def test_a_sum_whose_masks_have_not_cancelled_is_noticed():
    grid = SumGrid(ScaledEncoding((TensorSpan(10, NARROW),), 3), np.ones(3))
    with pytest.raises(RemoteProtocolError, match="invalid update"):
        grid.decode(np.random.default_rng(0).integers(0, 2**32, 16, "<u4"), 3)


def test_short_words_show_masks_that_have_not_cancelled_without_a_spare_bit():
    encoding = ScaledEncoding((TensorSpan(10, NARROW),), 3, **SHORT)
    grid = SumGrid(encoding, np.ones(3))
    for total in np.random.default_rng(0).integers(0, 2**16, (200, encoding.size(10)), "<u2"):
        with pytest.raises(RemoteProtocolError, match="invalid update"):
            grid.decode(total, 3)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("members", "limit"), [(4, 4), (4, 256), (8, 8), (32, 32), (32, 256)])
def test_short_words_miss_a_mean_by_less_than_a_percent(members, limit, seed):
    """Unequal sites at any scale. Their updates have heavy tails and nothing in common, so their mean is small."""
    rng = np.random.default_rng(seed)
    vectors = np.float32(rng.laplace(size=(members, 20_000)) * 10 ** rng.uniform(-7, 3))
    weights = rng.integers(50, 2000, members).tolist()
    encoding = ScaledEncoding((TensorSpan(20_000, NARROW),), limit, **SHORT)
    addends = [WeightedVector(*each) for each in zip(vectors, weights, strict=True)]
    grid = SumGrid(encoding, unpacked_ranges(ranges_of(encoding, addends)))
    total = total_of(grid, addends)
    assert total.nbytes < 0.501 * vectors[0].nbytes
    assert relative_error(grid.decode(total, members).vector, vectors, weights) < 0.01


@pytest.mark.parametrize("members", [3, 32, 64, 256])
def test_short_words_keep_weights_losses_and_wide_tensors_exact(members):
    rng = np.random.default_rng(members)
    vectors = rng.normal(size=(members, 100))
    weights = rng.integers(1, 10**8 // members, members).tolist()
    losses = rng.uniform(0, 5, members).tolist()
    mean = averaged([(60, WIDE), (40, WIDE)], vectors, weights, losses, **SHORT)
    assert round(mean.weight) == sum(weights)
    assert mean.loss == pytest.approx(np.average(losses, weights=weights), rel=1e-7)
    assert relative_error(mean.vector, vectors, weights) < 1e-6


def test_a_sum_without_weight_has_no_mean():
    with pytest.raises(RemoteProtocolError, match="the weight 0"):
        averaged([(1, NARROW)], [[1.0]] * 3, [0, 0, 0])


def test_a_recorded_sum_is_read_by_its_label():
    encoding = ScaledEncoding((TensorSpan(3, NARROW), TensorSpan(1, WIDE)), 3)
    addends = [WeightedVector(np.float32([1, 2, 3, 400]) * each, 0.25) for each in (1, 2, 3)]
    ranges = ranges_of(encoding, addends)
    total = np.concatenate(
        [3 * label_of(encoding, ranges), total_of(SumGrid(encoding, unpacked_ranges(ranges)), addends)]
    )
    mean = Encoding().decode(total, 3)
    assert mean.vector == pytest.approx([2, 4, 6, 800], rel=1e-5) and mean.weight == pytest.approx(0.75)
