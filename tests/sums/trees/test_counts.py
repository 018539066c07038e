"""A total of weighted ratios depends only on the pooled count, and other numbers keep their precision."""

import numpy as np
import pytest
import torch

from p2pfl.sums.trees.counts import cut_to, whole_counts
from tests.sums.trees.sums import added, masked_sum

pytestmark = pytest.mark.slow


def single(k, n):
    return np.float32(k) / np.float32(n)


def over_batches(k, n):
    first = n // 3
    hits = k // 3
    return (float(single(hits, first)) * first + float(single(k - hits, n - first)) * (n - first)) / n


# Each with the count that it stands for.
FORMULAS = {
    "float64": (lambda k, n: k / n, lambda k, n: k),
    "float32": (single, lambda k, n: k),
    "float(float32)": (lambda k, n: float(single(k, n)), lambda k, n: k),
    "by the inverse": (lambda k, n: float(np.float32(k) * single(1, n)), lambda k, n: k),
    "over batches": (over_batches, lambda k, n: k),
    "percent": (lambda k, n: 100 * single(k, n), lambda k, n: 100 * k),
    "percent of a float": (lambda k, n: 100 * float(single(k, n)), lambda k, n: 100 * k),
    "error": (lambda k, n: 1 - single(k, n), lambda k, n: n - k),
    "error of a float": (lambda k, n: 1 - float(single(k, n)), lambda k, n: n - k),
    "error in float64": (lambda k, n: 1 - k / n, lambda k, n: n - k),
    "error in percent": (lambda k, n: float(100 - 100 * single(k, n)), lambda k, n: 100 * (n - k)),
    "percent of an error": (lambda k, n: 100 * (1 - float(single(k, n))), lambda k, n: 100 * (n - k)),
}


def exact_total(sum_):
    """The total of the only number, with all the bits that the leader has. Its scale is a power of two."""
    digits = sum_.total.view(np.int32)[6:].tolist()
    whole = sum(digit << 24 * place for place, digit in enumerate(reversed(digits)))
    return odd_part(whole)


def odd_part(count):
    return count // (count & -count)


def draws(seed, count, most=5000):
    rng = np.random.default_rng(seed)
    for _ in range(count):
        rows = rng.integers(20, most, 3)
        yield rng.binomial(rows, rng.uniform(0.3, 0.99)).tolist(), rows.tolist()


@pytest.mark.parametrize("formula", FORMULAS)
def test_the_total_of_weighted_ratios_has_no_bit_but_those_of_the_pooled_count(formula):
    ratio, count = FORMULAS[formula]
    for seed, (hits, rows) in enumerate(draws(0, 40)):
        sum_ = masked_sum(list(map(ratio, hits, rows, strict=True)), rows, seed=seed)
        assert exact_total(sum_) == odd_part(sum(map(count, hits, rows, strict=True)))


def test_a_sum_of_ratios_that_the_script_has_weighted_is_the_pooled_count():
    for hits, rows in draws(1, 40):
        assert added([float(single(k, n)) * n for k, n in zip(hits, rows, strict=True)]) == sum(hits)


def test_a_ratio_of_millions_is_a_count_too():
    for hits, rows in draws(2, 40, most=10**7):
        values = [float(single(k, n)) for k, n in zip(hits, rows, strict=True)]
        assert exact_total(masked_sum(values, rows)) == odd_part(sum(hits))


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize(("dtype", "bits"), [("f16", 11), ("bf16", 8)])
def test_half_precision_gives_the_count_if_it_has_the_bits(dtype, bits, is_copy):
    rows = 2**bits - 45
    for k in range(rows // 2 + 1, rows):
        ratio = cut_to(np.array([k / rows]), bits)
        percent = 100 * ratio if is_copy else cut_to(100 * ratio, bits)
        for values, count in ((ratio, k), (1 - ratio, rows - k), (percent, 100 * k)):
            [found] = whole_counts(values, "f64" if is_copy else dtype, rows)
            if values == cut_to(values, 4):
                assert found in (0, values.item() * rows)
            elif values is percent:  # whatever is left of its error is a whole number
                assert abs(found - count) <= 200
            else:
                assert found == count


def test_each_entry_of_an_array_is_judged_alone():
    rows = [412, 291, 637]
    hits = np.random.default_rng(0).binomial(np.array(rows)[:, np.newaxis], 0.8, (3, 1000))
    arrays = [single(k, n).astype(np.float64) for k, n in zip(hits, rows, strict=True)]
    for array in arrays:
        array[0] = np.pi
    mean = added(arrays, rows)
    assert np.array_equal(mean[1:], hits.sum(axis=0)[1:] / sum(rows))
    assert mean[0] == pytest.approx(np.pi, rel=1e-14, abs=0)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_rounding_beside_a_last_result_does_not_show_the_weights(dtype):
    """All entries are alike, so a reader can compare their spread with that of each guess at the weights."""
    base = np.full(1000, 0.7123, dtype)

    def spread(rows, seed):
        arrays = [np.full(1000, single(k, n), dtype) for k, n in zip((230, 200, 270), rows, strict=True)]
        sum_ = masked_sum(arrays, rows, base, seed=seed)
        return np.var((sum_.result - sum_.result[0]) / np.spacing(base) * 1000 / 2 ** np.ceil(np.log2(sum_.ranges[0])))

    spreads = [np.mean([spread([340, n, 660 - n], seed) for seed in range(4)]) for n in range(290, 310)]
    assert max(spreads) < 1.25 * min(spreads)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64], ids=str)
def test_a_ratio_that_is_equal_everywhere_or_unchanged_keeps_its_bits(dtype):
    ratios = torch.tensor([2 / 7, 3 / 7]).to(dtype)
    assert torch.equal(added([ratios] * 3, [7, 14, 21]), ratios)
    changed = [torch.tensor([2 / 7, k / 7]).to(dtype) for k in (1, 4, 5)]
    assert all(added(changed, [7, 14, 21], ratios, seed=seed)[0] == ratios[0] for seed in range(20))


@pytest.mark.parametrize("size", [1e-9, 1e-3, 1, 50, 1e4, 1e9])
@pytest.mark.parametrize("weight", [1, 412, 10**6])
def test_true_doubles_keep_their_precision(size, weight):
    values = size * np.random.default_rng(0).uniform(0.5, 2, 1000)
    counts = whole_counts(values, "f64", weight)
    assert np.allclose(counts[counts != 0] / weight, values[counts != 0], rtol=1e-15, atol=0)


@pytest.mark.parametrize("weight", [1, 0.37, 412, 30_001, 10**6, 10**9])
@pytest.mark.parametrize("bits", [24, 40, 53])
def test_no_number_moves_further_than_the_page_says(weight, bits):
    rng = np.random.default_rng(0)
    values = cut_to(rng.choice([-1, 1], 100_000) * 10 ** rng.uniform(-8, 8, 100_000), bits)
    for dtype in ("f32", "f64"):
        counts = whole_counts(values, dtype, weight)
        moved = np.abs(counts / weight - values)[counts != 0]
        assert (moved <= 2.0**-22 * np.maximum(np.abs(values[counts != 0]), 100)).all()
        assert (moved <= 50 / weight + np.spacing(np.abs(values[counts != 0]))).all()


def test_round_numbers_and_large_exact_ones_stay_exact():
    assert added([0.5, 0.25, 0.75], [30_001, 291, 637]) == (15_000.5 + 72.75 + 477.75) / 30_929
    assert added([12_345_678.5, 1.7e9 + 0.25, 3.0]) == 12_345_678.5 + 1.7e9 + 3.25
