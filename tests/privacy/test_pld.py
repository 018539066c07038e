"""Accounting for DP-SGD, against closed forms and two other implementations."""

import math
import random

import pytest

from p2pfl.privacy import pld, rdp
from p2pfl.privacy.gaussian import epsilon_of
from p2pfl.privacy.pld import Steps
from p2pfl.privacy.spent import Spent

pytestmark = pytest.mark.slow
OPACUS = {
    Steps(2048 / 60000, 2.15, 1172): 2.3997,
    Steps(256 / 60000, 1.1, 14063): 2.3918,
    Steps(0.02, 0.7, 1500): 11.10,
}


def googles(steps: list[Steps], delta: float, width: float, *, upper: bool) -> float:
    """An upper or a lower bound from dp-accounting."""
    module = pytest.importorskip("dp_accounting.pld.privacy_loss_distribution")
    total = module.identity(width, upper)
    for rate, multiplier, times in steps:
        one = module.from_gaussian_mechanism(multiplier, 1, upper, width, sampling_prob=rate, use_connect_dots=upper)
        total = total.compose(one.self_compose(times))
    return float(total.get_epsilon_for_delta(delta))


@pytest.mark.parametrize(("steps", "known"), OPACUS.items())
def test_the_epsilon_is_that_of_opacus_default(steps: Steps, known: float) -> None:
    assert known - 0.025 < pld.epsilon([steps], 1e-5) < known * 1.005  # Opacus adds about 0.01 for its own error


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("steps", [*OPACUS, Steps(0.3, 5.0, 90)])
def test_opacus_itself_agrees(steps: Steps) -> None:
    accountant = pytest.importorskip("opacus.accountants").PRVAccountant()
    accountant.history = [(steps.multiplier, steps.rate, steps.times)]
    assert pld.epsilon([steps], 1e-5) == pytest.approx(accountant.get_epsilon(1e-5), rel=0.02)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 12))])
def test_mixed_steps_agree_with_dp_accounting(seed: int) -> None:
    draw = random.Random(seed)
    steps = [
        Steps(10 ** draw.uniform(-2.5, 0), 10 ** draw.uniform(-0.1, 1), int(10 ** draw.uniform(0, 3)))
        for _ in range(1 + (seed + 1) % 3)
    ]
    delta = 10 ** draw.uniform(-8, -4)
    theirs = googles(steps, delta, 1e-4, upper=True)
    assert theirs * 0.9995 <= pld.epsilon(steps, delta) <= theirs * 1.005


@pytest.mark.parametrize("rate", [0.001, 0.05, 0.6])
@pytest.mark.parametrize("sigma", [0.4, 1.0, 6.0])
def test_one_step_is_never_below_its_closed_form(rate: float, sigma: float) -> None:
    inner = epsilon_of(1 / sigma, 1e-6 / rate)  # Balle, Barthe, Gaboardi 2018: this amplification is exact
    exact = math.log1p(rate * math.expm1(inner))
    assert exact <= pld.epsilon([Steps(rate, sigma, 1)], 1e-6) <= exact * 1.005


@pytest.mark.parametrize(("sigma", "times"), [(1.0, 1), (20.0, 30), (3.0, 1000), (300.0, 100_000)])
@pytest.mark.parametrize("delta", [1e-3, 1e-9, 1e-14, 1e-40])
def test_the_grid_is_never_below_the_exact_gaussian(sigma: float, times: int, delta: float, monkeypatch) -> None:
    exact = epsilon_of(math.sqrt(times) / sigma, delta)
    monkeypatch.setattr(pld, "epsilon_of", lambda mu, delta: math.inf)  # or the closed form would cap the result
    found = pld._epsilon.__wrapped__((Steps(1 - 1e-13, sigma, times),), delta)
    assert exact * (1 - 1e-9) <= found <= exact * (1.005 if delta > 1e-10 else 1.3)


@pytest.mark.parametrize("rate", [1e-9, 1e-3, 0.999])
@pytest.mark.parametrize("sigma", [1e-12, 0.05, 0.3, 1e4, 1e12])
def test_extreme_settings_give_a_number(rate: float, sigma: float) -> None:
    assert 0 <= pld.epsilon([Steps(rate, sigma, 50)], 1e-5) <= epsilon_of(math.sqrt(50) / sigma, 1e-5) * (1 + 1e-9)


@pytest.mark.parametrize(("target", "rate", "times"), [(1.0, 1.0, 30), (3.0, 0.03, 1200), (0.2, 0.25, 80)])
def test_the_multiplier_is_enough_and_hardly_more(target: float, rate: float, times: int) -> None:
    found = pld.noise_multiplier(target, 1e-5, rate, times)
    assert pld.epsilon([Steps(rate, found, times)], 1e-5) <= target
    assert pld.epsilon([Steps(rate, found * 0.995, times)], 1e-5) > target


def test_steps_add_up_with_every_other_cost() -> None:
    steps = Spent(steps=(Steps(0.1, 2.0, 5),))
    assert steps + steps * 3 == Spent(steps=(Steps(0.1, 2.0, 20),))
    assert steps * 0 == Spent()
    gaussian = (steps + Spent(0.25)).epsilon(1e-5)
    assert gaussian == pld.epsilon([Steps(0.1, 2.0, 5), Steps(1.0, 2.0, 1)], 1e-5) > Spent(0.25).epsilon(1e-5)
    renyi = (steps + Spent(curve=rdp.gaussian(0.5))).epsilon(1e-5)
    assert gaussian < renyi < 1.15 * gaussian


@pytest.mark.smoke
@pytest.mark.parametrize("steps", [(0.0, 1.0, 1), (1.1, 1.0, 1), (0.5, 0.0, 1), (0.5, math.nan, 1), (0.5, 1.0, -1)])
def test_impossible_steps_are_refused(steps: tuple[float, float, int]) -> None:
    with pytest.raises(ValueError, match="impossible"):
        Spent(steps=(Steps(*steps),))
