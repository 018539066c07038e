"""Noise in the last place keeps a weighted total from being taken apart, and changes nothing else."""

import numpy as np
import pytest
import torch

from p2pfl.sums.trees.rounding import UnitGrid, significant_bits
from p2pfl.sums.trees.updates import TensorSpan, UpdateEncoding, WeightedVector
from tests.sums.trees.updates import ONE_WORD, SHORT, WIDE, added, weighted_total

pytestmark = pytest.mark.slow
ROWS = (2750, 1213, 3407, 1894, 571)
TYPES = {24: torch.float32, 11: torch.float16, 8: torch.bfloat16}


def typed(values, bits):
    return torch.tensor(values).to(TYPES[bits]).float().numpy()


def fine_tuned(members, bits, size):
    """A model, the unit in its last place, and by how many units each member moves each entry."""
    rng = np.random.default_rng(members)
    powers = 2.0 ** rng.integers(-6, -2, size)
    moves = rng.integers(-4, 5, (members, size)) if members == 3 else rng.integers(-2, 3, (members, size))
    return typed(powers * rng.uniform(1.1, 1.9, size), bits), powers * 2.0 ** (1 - bits), moves


def share_read(totals, moves):
    """The hit rate of the best table from totals to `moves`. It learns from one half, and guesses the other."""
    kinds = np.unique(moves, axis=1, return_inverse=True)[1].ravel()
    half, shares = len(kinds) // 2, []
    for width in np.ptp(totals) / 4.0 ** np.arange(2, 10):
        bins = np.rint(totals / width).astype(int)
        pairs, counts = np.unique([bins[:half], kinds[:half]], axis=1, return_counts=True)
        likeliest = dict(pairs.T[np.argsort(counts)].tolist())
        shares.append(np.mean([likeliest.get(each, -1) for each in bins[half:].tolist()] == kinds[half:]))
    return max(shares)


def summed(base, vectors, is_wide, weights=ROWS, losses=(0.0,) * 5, **settings):
    """The sum with the tightest ranges."""
    addends = [
        WeightedVector(np.float32(each), *rest, base) for each, *rest in zip(vectors, weights, losses, strict=False)
    ]
    encoding = UpdateEncoding((TensorSpan(len(base), is_wide),), len(addends), based=len(base), **settings)
    return added(encoding, addends, is_tight=True)


@pytest.mark.parametrize("is_wide", [ONE_WORD, WIDE])
@pytest.mark.parametrize("bits", TYPES)
@pytest.mark.parametrize("members", [3, 5])
def test_a_member_does_not_read_the_values_of_the_others(members, bits, is_wide, monkeypatch):
    base, units, moves = fine_tuned(members, bits, 10_000)

    def read():
        found = summed(base, base + moves * units, is_wide)
        others = weighted_total(found.encoding, found.total - found.words[0], found.ranges, base)
        return share_read(others / units, moves[1:])

    assert read() < {3: 0.3, 5: 0.15}[members]
    if bits < 24:  # a single has no finer steps than the total anyway
        monkeypatch.setattr(UnitGrid, "cover", lambda *_: None)
        assert read() > 0.8


@pytest.mark.parametrize("settings", [{}, {"bits": 8}, SHORT, {"clip": 1.0}])
@pytest.mark.parametrize("is_wide", [ONE_WORD, WIDE])
@pytest.mark.parametrize("bits", TYPES)
def test_a_step_of_one_unit_fits_its_range_and_is_right_on_average(bits, is_wide, settings):
    base, step, _ = fine_tuned(3, bits, 20_000)
    moved = (summed(base, [base + step] * 3, is_wide, **settings).mean.vector - base) / step
    assert moved.mean() == pytest.approx(1, abs=0.02) and 0.1 < moved.std() < 1


@pytest.mark.parametrize("is_wide", [ONE_WORD, WIDE])
def test_noise_does_not_exceed_a_clip(is_wide):
    base, units, _ = fine_tuned(3, 8, 20_000)
    moved = summed(base, [base + units] * 3, is_wide, [1, 1, 1], clip=1e-4, clip_weight=1).mean.vector - base
    assert moved == pytest.approx(1e-4, rel=1e-3)


@pytest.mark.parametrize("is_wide", [ONE_WORD, WIDE])
@pytest.mark.parametrize("bits", TYPES)
def test_an_entry_that_nobody_has_changed_keeps_its_bits(bits, is_wide):
    base, units, moves = fine_tuned(3, bits, 200)
    moves[:, ::2] = 0
    assert summed(base, base + moves * units, is_wide).mean.vector[::2].tobytes() == base[::2].tobytes()


@pytest.mark.parametrize("is_wide", [ONE_WORD, WIDE])
@pytest.mark.parametrize("bits", TYPES)
def test_no_variance_becomes_negative(bits, is_wide):
    rng = np.random.default_rng(0)
    before, after = typed(10 ** rng.uniform(-12, 3, (2, 5000)) * rng.integers(0, 2, (2, 5000)), bits)
    assert (summed(before, [after] * 3, is_wide).mean.vector >= 0).all()


@pytest.mark.parametrize("values", [[0, 1, 1, 0], np.arange(2000), np.arange(300) / 4, [129, 258, 3], [0.75]])
@pytest.mark.parametrize("before", [0, 1, 2])
def test_flags_and_counts_stay_exact(values, before):
    values = np.float32(values)
    assert significant_bits(values) == 0
    assert np.array_equal(summed(values * before, [values] * 3, WIDE).mean.vector, values)


@pytest.mark.smoke
def test_a_loss_is_covered_too():
    """Without noise, the total of the losses would be a whole number of their last places."""
    base, losses = np.zeros(1, "f"), np.float32([0.71, 0.62, 0.93]).tolist()
    found = summed(base, [base] * 3, WIDE, losses=losses)
    tree = found.encoding.tree
    ranges = tree.ranges(found.ranges)
    (bundle,) = tree._bundles(tree._unchanged(ranges))
    code = tree._code(bundle, ranges, {}, {})
    (total,) = code.scale * tree.word.total(found.total[bundle.words, np.newaxis].view("<i4"), code._bound, np.float64)
    assert 10 < abs(total - np.dot(ROWS[:3], losses)) * 2**24 < 1.5 * code.scale


def test_trained_weights_are_off_by_less_than_a_last_place_whatever_the_total_weight():
    base, units, moves = fine_tuned(3, 24, 20_000)
    weights = [586, 293, 147]  # just above a power of two
    mean = summed(base, base + 50 * moves * units, ONE_WORD, weights).mean.vector
    assert np.std((mean - base) / units - np.average(50 * moves, 0, weights)) < 0.85
