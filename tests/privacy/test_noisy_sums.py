"""The bound on one person, the size of the noise, and an attack that measures epsilon."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from scipy import stats

from p2pfl.errors import ConfigError, CourseError
from p2pfl.privacy import integer_noise
from p2pfl.privacy.gaussian import epsilon_of, mu_for
from p2pfl.privacy.noise import Keyed
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, ProductTerms, SumNoise, bounded_sums
from p2pfl.privacy.spec import PrivacySpec

pytestmark = pytest.mark.slow
DELTA = 1e-5


def noise_of(epsilon=1.0, sites=3, mode="ddp", **more):
    return SumNoise.of(PrivacySpec(mode, epsilon=epsilon, unit="example", **more), sites)


@given(arrays(float, (6, 5), elements=st.floats()), arrays(np.int64, 6, elements=st.integers(-2, 5)), st.integers(1, 6))
def test_a_person_moves_a_sum_by_at_most_one_whatever_the_terms_are(values, places, rows):
    terms = {"cells": CellTerms(3, places, values[:, :2]), "products": ProductTerms(values[:, 2:])}
    own = (np.arange(6) < rows) / rows
    sums = bounded_sums(terms, own)
    assert np.linalg.norm(np.concatenate([*sums.values()])) <= 1 + 1e-9


def test_short_rows_are_added_as_they_are():
    values = np.random.default_rng(0).uniform(-0.3, 0.3, (50, 3))
    places = np.arange(50) % 2
    sums = bounded_sums({"cells": CellTerms(2, places, values), "products": ProductTerms(values)}, np.ones(50))
    assert sums["cells"] == pytest.approx(np.concatenate([values[::2].sum(0), values[1::2].sum(0)]))
    assert NoisyTotal(sums, 0.0).products("products") == pytest.approx(values.T @ values)


@pytest.mark.parametrize("epsilon", [0.1, 1.0, 3.0, 50.0])
def test_the_cost_is_the_epsilon_and_the_noise_near_that_of_the_gaussian_mechanism(epsilon):
    noise = noise_of(epsilon)
    assert epsilon * 0.999 < noise.cost.epsilon(DELTA) <= epsilon
    assert 1 <= noise.multiplier * mu_for(epsilon, DELTA) < 1.4


@pytest.mark.parametrize(
    ("options", "factor"), [({}, 3 / 2), ({"sites": 5, "colluders": 3}, 5 / 2), ({"mode": "ldp"}, 3)]
)
def test_a_total_is_unbiased_and_has_the_deviation_that_it_states(options, factor):
    noise, rows = noise_of(**options), np.arange(20_000)
    terms = {"x": CellTerms(len(rows), rows, np.full((len(rows), 1), 0.3))}
    shares = [noise.encode(terms, np.ones(len(rows)), 0.5, Keyed(bytes([site]) * 32)) for site in range(noise.sites)]
    total = noise.decode({"x": sum(share["x"] for share in shares)}, 0.5)
    assert total.deviation == pytest.approx(noise.multiplier * math.sqrt(factor / 0.5), rel=0.02)
    assert total.sums["x"].std() == pytest.approx(total.deviation, rel=0.02)
    assert abs(total.sums["x"].mean() - 0.3 * noise.sites) < 4 * total.deviation / math.sqrt(len(rows))


def proven_epsilon(noise, sums=4, trials=20_000):
    """The epsilon that a hub, which is a site and subtracts its own share, proves by guessing if a person is there.

    Each cell is a trial, whose person has three huge rows. The hub adds its view of all sums, and tests it against a
    threshold. The bounds of its two error rates hold with 99.9 %, and give mu, as for any Gaussian mechanism.
    """
    places, sources = np.arange(trials).repeat(3), [Keyed(bytes([site]) * 32) for site in range(1, noise.sites)]
    terms = {"x": CellTerms(trials, places, np.full((len(places), 1), 1e6))}

    def view(there):
        weights = [np.full(len(places), there / 3), *[np.zeros(len(places))] * (len(sources) - 1)]
        shares = (noise.encode(terms, *pair) for _ in range(sums) for pair in zip(weights, [1 / sums] * 9, sources))  # noqa: B905
        return noise.decode({"x": sum(share["x"] for share in shares)}, 1 / sums).sums["x"] / sums

    missed, false = int((view(1) < 0.5).sum()), int((view(0) >= 0.5).sum())
    mu = sum(stats.norm.isf(stats.beta.ppf(0.9995, errors + 1, trials - errors)) for errors in (missed, false))
    return epsilon_of(mu, DELTA)


def test_an_attack_proves_no_more_than_epsilon_and_more_if_the_noise_is_halved(monkeypatch):
    assert 0.6 < proven_epsilon(noise_of()) <= 1
    whole = integer_noise.skellam
    monkeypatch.setattr(integer_noise, "skellam", lambda source, size, variance: whole(source, size, variance / 4))
    assert proven_epsilon(noise_of()) > 1.5


@pytest.mark.smoke
def test_noise_that_cannot_work_is_refused():
    with pytest.raises(ConfigError, match=r"privacy\.epsilon"):
        noise_of(0.001)
    with pytest.raises(ConfigError, match=r"privacy\.colluders"):
        noise_of(colluders=3)
    with pytest.raises(CourseError, match=r"privacy\.epsilon"):
        noise_of(0.05).encode({"x": CellTerms(1 << 21, np.zeros(1, int), np.ones((1, 1)))}, np.ones(1), 0.01, None)
