"""The shortcuts for large leaves of singles, against exact arithmetic and against the full rules."""

import hashlib
from fractions import Fraction

import numpy as np
import pytest

from p2pfl.crypto.masks import Binding
from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.protocols.secagg_masks import SeededMask, UnmaskedSum, masking
from p2pfl.sums.trees.leaves import LARGE_STEPS, LargeLeaf, OwnPart, SumFacts
from p2pfl.sums.trees.rounding import ChunkMemory, Dither, UnitGrid
from p2pfl.wire.tensor import TensorSpec
from tests.sums.trees.sums import LARGE, masked_sum

SIZE = 64
FLOORS = [2.0**-126, 2.0**-30, 1.0, 2.0**60]


def leaf_of(floor):
    return LargeLeaf(TensorSpec("w", "f32", (SIZE,)), 1.0, LARGE_STEPS, [(..., floor)])


def dither():
    return Dither(b"seed").fill(np.empty(SIZE, np.float32))


def read(floor, counts, base, divisor=1.0):
    facts = SumFacts(3, divisor, True, np.empty(0), dither(), ChunkMemory(SIZE))
    out = np.empty(SIZE, np.float32)
    leaf_of(floor).read(np.int32([counts]), base, facts, out)
    return out


def base_and_units(random, floor):
    """Weights on both sides of the size from which their last place is their unit."""
    base = np.float32(random.choice([-floor, floor], SIZE) * 2 ** random.uniform(15, 30, SIZE))
    return base, np.maximum(np.float64(np.spacing(np.abs(base))), floor)


@pytest.mark.parametrize("floor", FLOORS)
@pytest.mark.parametrize("most", [np.inf, 512])
@pytest.mark.parametrize("share", [1.0, 0.3, 1e-3])
def test_a_word_is_the_exact_share_rounded_with_its_dither(floor, most, share):
    random = np.random.default_rng(0)
    base, units = base_and_units(random, floor)
    entries = np.float32(base + 1000 * floor * random.normal(size=SIZE))
    limit = most * floor
    words = np.empty((1, SIZE), np.int32)
    leaf_of(floor).write(words, entries, base, OwnPart(share, Dither(b"seed"), None, ChunkMemory(SIZE), limit))
    for row in np.float64([words[0], entries, base, units, dither()]).T:
        word, new, old, unit, noise = map(Fraction, row)
        exact = Fraction(min(max(new - old, -limit), limit)) * Fraction(share) / unit
        assert abs(word - exact - noise) <= 0.501


@pytest.mark.parametrize("floor", FLOORS)
def test_a_result_is_that_of_doubles(floor):
    random = np.random.default_rng(0)
    base, units = base_and_units(random, floor)
    counts = random.integers(-50, 50, SIZE)
    expected = np.float32(base + np.rint(counts / 0.75 + dither()) * units)
    assert np.array_equal(read(floor, counts, base, 0.75), expected)


@pytest.mark.parametrize("floor", FLOORS)
@pytest.mark.parametrize("divisor", [1.0, 0.3])
def test_the_quick_search_for_zeros_misses_none(floor, divisor, monkeypatch):
    random = np.random.default_rng(0)
    cases = []
    for size in (-(2**27), -1000, 1000, 2**27):  # a power of two has the fewest last places
        for rest in range(-6, 7):
            base, _ = base_and_units(random, floor)
            base[0] = size * floor
            counts = np.zeros(SIZE)
            counts[0] = rest - divisor * np.clip(size, -(2**23), 2**23)
            cases.append((floor, counts, base, divisor))
    quick = np.array([read(*case) for case in cases])
    monkeypatch.setattr(UnitGrid, "_may_be_near_zero", lambda *_: True)
    assert quick.tobytes() == np.array([read(*case) for case in cases]).tobytes()
    assert 20 < np.count_nonzero(quick == 0) < len(cases)


@pytest.mark.parametrize("count", [4 * LARGE_STEPS + 1, -4 * LARGE_STEPS - 1, -(2**31)])
def test_a_count_beyond_the_range_is_refused(count):
    with pytest.raises(RemoteProtocolError):
        read(1.0, [0] * (SIZE - 1) + [count], np.ones(SIZE, np.float32))


@pytest.mark.slow
@pytest.mark.parametrize("cipher", ["aegis256", "chacha20"])
def test_a_seed_gives_the_same_bits_with_and_without_aes(cipher):
    base, *steps = (Dither(bytes(number)).fill(np.empty(LARGE, np.float32)) for number in range(4))
    added = masked_sum([base + step / 100 for step in steps], [1, 2, 4], base, is_model=True)
    binding = Binding(b"", "", "", cipher)
    list(masking(added.total, [SeededMask(bytes(32), True)], binding))
    total = UnmaskedSum(added.total, [SeededMask(bytes(32), False)], binding)
    result = added.encoding.result(total, base.view(np.uint8), added.ranges)
    assert hashlib.sha256(result).hexdigest()[:16] == "3af12e227bce62dc"
