"""Noise in the last place keeps a weighted total from being taken apart, and changes nothing else."""

from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest
import torch

from p2pfl.sums.encoding import ScaledEncoding, SumGrid, TensorSpan, WeightedVector
from p2pfl.sums.last_places import NOISE_BYTES, covered, significant_bits
from tests.sums.test_encoding import NARROW, SHORT, WIDE, total_of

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


def summed(addends, is_wide, **settings):
    """The grid with the tightest ranges, and the unmasked total."""
    encoding = ScaledEncoding((TensorSpan(len(addends[0].vector), is_wide),), len(addends), **settings)
    grid = SumGrid(encoding, sum(map(encoding.extents, addends)))
    return grid, total_of(grid, addends)


def entries(grid, total):
    return np.concatenate([piece for piece, _ in grid.totals(total)])


def trained_from(base, vectors, weights=ROWS):
    pairs = zip(vectors, weights, strict=False)
    return [WeightedVector(np.float32(vector), weight, base=base, origin=base) for vector, weight in pairs]


@pytest.mark.parametrize("is_wide", [NARROW, WIDE])
@pytest.mark.parametrize("bits", TYPES)
@pytest.mark.parametrize("members", [3, 5])
def test_a_member_does_not_read_the_values_of_the_others(members, bits, is_wide):
    base, units, moves = fine_tuned(members, bits, 10_000)

    def read(addends):
        grid, total = summed(addends, is_wide)
        others = entries(grid, total - total_of(grid, addends[:1]))
        return share_read(others / units, moves[1:])

    addends = trained_from(base, base + moves * units)
    assert read([replace(each, origin=None) for each in addends]) > 0.8
    assert read(addends) < {3: 0.3, 5: 0.15}[members]


@pytest.mark.parametrize("settings", [{}, {"bits": 8}, SHORT, {"clip": 1.0}])
@pytest.mark.parametrize("is_wide", [NARROW, WIDE])
@pytest.mark.parametrize("bits", TYPES)
def test_a_step_of_one_unit_fits_its_range_and_is_right_on_average(bits, is_wide, settings):
    base, step, _ = fine_tuned(3, bits, 20_000)
    grid, total = summed(trained_from(base, [base + step] * 3), is_wide, **settings)
    moved = grid.decode(total, 3).vector / step
    assert moved.mean() == pytest.approx(1, abs=0.01) and 0.1 < moved.std() < 0.25


@pytest.mark.parametrize("is_wide", [NARROW, WIDE])
def test_noise_does_not_exceed_a_clip(is_wide):
    base, units, _ = fine_tuned(3, 8, 1000)
    grid, total = summed(trained_from(base, [base + units] * 3, [1, 1, 1]), is_wide, clip=1e-4, clip_weight=1)
    assert grid.decode(total, 3).vector == pytest.approx(1e-4, rel=1e-5)


@pytest.mark.parametrize("is_wide", [NARROW, WIDE])
@pytest.mark.parametrize("bits", TYPES)
def test_an_entry_that_nobody_has_changed_keeps_its_bits(bits, is_wide):
    base, units, moves = fine_tuned(3, bits, 200)
    moves[:, ::2] = 0
    grid, total = summed(trained_from(base, base + moves * units), is_wide)
    assert grid.decode(total, 3, base).vector[::2].tobytes() == base[::2].tobytes()


@pytest.mark.parametrize("bits", TYPES)
def test_no_variance_becomes_negative(bits):
    rng = np.random.default_rng(0)
    before, after = typed(10 ** rng.uniform(-12, 3, (2, 5000)) * rng.integers(0, 2, (2, 5000)), bits)
    grid, total = summed(trained_from(before, [after] * 3), WIDE)
    assert (grid.decode(total, 3, before).vector >= 0).all()


@pytest.mark.parametrize("values", [[0, 1, 1, 0], np.arange(2000), np.arange(300) / 4, [129, 258, 3], [0.75]])
def test_flags_and_counts_stay_exact(values):
    values = np.float32(values)
    assert significant_bits(values) == 0
    grid, total = summed(trained_from(np.zeros_like(values), [values] * 3), WIDE)
    assert np.array_equal(grid.decode(total, 3).vector, values)


def test_a_loss_is_covered_too():
    """Without noise, the total of the losses would be a whole number of their last places."""
    base, losses = np.zeros(1, "f"), np.float32([0.71, 0.62, 0.93]).tolist()
    addends = [replace(each, loss=loss) for each, loss in zip(trained_from(base, [base] * 3), losses, strict=True)]
    grid, total = summed(addends, WIDE)
    moved = (grid.decode(total, 3).loss * sum(ROWS[:3]) - np.dot(ROWS[:3], losses)) * 2**24
    assert 10 < abs(moved) < sum(ROWS[:3]) / 2


def test_the_noise_of_a_number_spans_its_last_place():
    lowest, highest = (covered(0.7, 3, bytes([byte] * NOISE_BYTES)) / 3 - Fraction(0.7) for byte in (0, 255))
    assert (float(lowest), float(highest)) == (-(2.0**-25), 2.0**-25)
