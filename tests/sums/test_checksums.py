"""The checksum of a slice finds a wrong word, and never objects to rounding."""

from itertools import pairwise

import numpy as np
import pytest

from p2pfl.rounds.election.sliced import mean_of_slices
from p2pfl.sums.sliced.checksums import KeptUpdate, SignedChecksums, adds_up, checksum, packed_cuts
from p2pfl.sums.sliced.recipe import Addend

pytestmark = pytest.mark.slow


def mean(parts, weights):
    return mean_of_slices(parts, [Addend(seat, "", weight) for seat, weight in enumerate(weights)])


@pytest.mark.parametrize("dtype", [np.uint32, np.uint64])
@pytest.mark.parametrize("size", [1, 64, 1500])
def test_every_wrong_word_shows_also_in_its_top_bit(dtype, size):
    parts = np.random.default_rng(0).integers(0, np.iinfo(dtype).max, (3, size), dtype)
    total = parts.sum(axis=0, dtype=dtype)
    sums = [checksum(part) for part in parts]
    assert adds_up(total, sums, [1] * 3)
    for bit in (0, 8 * total.itemsize - 1):
        for place in range(size):
            wrong = total.copy()
            wrong[place] ^= dtype(1 << bit)
            assert not adds_up(wrong, sums, [1] * 3)
    assert size == 1 or not adds_up(np.roll(total, 1), sums, [1] * 3)


@pytest.mark.parametrize("scale", [1e-44, 1e-20, 1.0, 1e30, 3e38])
@pytest.mark.parametrize("size", [1, 70, 140_000])
def test_an_honest_mean_passes_whether_it_cancels_underflows_or_overflows(scale, size):
    rng = np.random.default_rng(0)
    weights = [1.0, 1.0, 3.0, 16_777_217.0]
    first = (rng.uniform(0, 1, size) * scale).astype(np.float32)
    for parts in ([first, -first, first / 3, first / 1e7], [first] * 4):
        assert adds_up(mean(parts, weights), [checksum(part) for part in parts], weights)


@pytest.mark.parametrize("error", [1e-2, 1e30, np.inf, np.nan])
def test_a_wrong_float_shows(error):
    parts = list(np.random.default_rng(0).normal(0, 0.05, (5, 300_000)).astype(np.float32))
    weights = [10.0, 20.0, 30.0, 40.0, 50.0]
    total = mean(parts, weights)
    total[-7] += error
    assert not adds_up(total, [checksum(part) for part in parts], weights)


def test_checksums_of_another_length_fit_nothing():
    assert not adds_up(np.zeros(64, np.uint32), [b"\0"], [1])


def test_a_kept_update_notices_entries_that_have_changed():
    kept = KeptUpdate(np.ones(5000, np.float32), "")
    kept.vector.view(np.uint32)[4999] ^= 1
    assert kept.is_unchanged(64, 3000) and not kept.is_unchanged(3000, 5000)


@pytest.mark.smoke
@pytest.mark.parametrize("dtype", [np.uint32, np.uint64, np.float32])
def test_the_checksum_of_each_slice_is_found_among_those_of_its_update(dtype):
    vector, cuts = np.arange(200_000).astype(dtype), (0, 64, 150_016, 200_000)
    signed = SignedChecksums(packed_cuts(cuts), KeptUpdate(vector, "").checksums(cuts))
    for start, stop in pairwise(cuts):
        assert signed.of(start, vector[start:stop]) == checksum(vector[start:stop])
    assert signed.of(0, vector[:128]) == SignedChecksums(b"odd", signed.sums).of(0, vector[:64]) == b""
