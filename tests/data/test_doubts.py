"""The signs of a doubtful column, and the honest columns that must not show them."""

import numpy as np
import pytest

from p2pfl.data.doubts import own_scale
from p2pfl.data.specs import SiteSpec
from p2pfl.data.table_readers.warnings import number_doubts

SITE = SiteSpec(source="mine.csv", real=())
RNG = np.random.default_rng(0)
BMI, GAINS = RNG.normal(27, 4, 500).round(1), RNG.lognormal(8.5, 0.7, 200).round().clip(max=41_310)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ([*BMI, -99, -99], ["-99"]),
        ([*BMI * 10, -99, -99], ["-99"]),
        ([*BMI, -98, -98, -99, -99, 999, 999], ["-99", "-98", "999"]),
        ([*BMI, BMI.sum()], ["total"]),
        ([*GAINS, *[0] * 900, 99_999, 99_999], []),
        ([-1, 0, 1] * 20, []),
        ([-2, -1, 0, 1, 2, 3] * 20, []),
        ([*range(100)] * 2, []),
        ([-99] * 40, []),
    ],
)
def test_codes_and_totals_are_doubted_until_they_are_real(values, words):
    assert number_doubts(np.array(values, float), ()) == words
    assert not number_doubts(np.array(values, float), words)


def doubting(sites):
    pooled = np.concatenate(sites)
    scales = [own_scale(SITE, "x", each) for each in sites]
    return [at for at, own in enumerate(scales) if own and own.is_far_from(pooled.mean(), pooled.std())]


@pytest.mark.parametrize("factor", [10, 18, 88.4, 1000])
@pytest.mark.parametrize("rows", [100, 500, 5000])
def test_the_sites_with_the_smaller_numbers_see_another_unit(factor, rows):
    rng = np.random.default_rng(0)
    first, second, odd = (rng.lognormal(0, 0.2, size) for size in (500, 500, rows))
    assert doubting([first, second, odd * factor]) == [0, 1]
    assert doubting([first, second, odd / factor]) == [2]


HONEST = {
    "children": lambda rng: [rng.integers(0, 18, 300), rng.normal(60, 17, 500), rng.normal(70, 12, 500)],
    "rare flag": lambda rng: [np.arange(5000) < 2, rng.random(500) < 0.5, rng.random(5000) < 0.5],
    "zero or one": lambda rng: [rng.integers(0, 2, 100), rng.integers(0, 40, 100)],
    "constant": lambda rng: [np.full(100, 3), np.zeros(100), rng.normal(50, 20, 100)],
    "heavy tails": lambda rng: [rng.lognormal(0, 3, 300) for _ in range(5)],
    "one year": lambda rng: [rng.uniform(2020, 2021, 100), rng.uniform(1990, 2024, 100)],
    "narrow range": lambda rng: [rng.uniform(49, 51, 100), rng.normal(50, 17, 900)],
    "postal codes": lambda rng: [start + rng.integers(0, 50, 100) for start in (10_000, 90_000)],
    "ids": lambda rng: [start + np.arange(100) for start in (0, 10_000)],
    "few rows": lambda rng: [np.array([1.0, 1.1, 1.2]), rng.uniform(0, 9, 100)],
}


@pytest.mark.parametrize("kind", HONEST)
def test_honest_sites_may_differ(kind):
    for seed in range(20):
        assert not doubting([each.astype(float) for each in HONEST[kind](np.random.default_rng(seed))])


def test_a_peer_cannot_search_for_the_exact_deviation():
    assert own_scale(SITE, "x", BMI) == own_scale(SITE, "x", BMI[1:])
