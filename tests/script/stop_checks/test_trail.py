"""Paths that look like the work of a copy, but for one detail. The loaded values are zero."""

import numpy as np
import pytest

from p2pfl.script.stop_checks.watching.trail import SampledStep, Trail

OLD, STEP, NOISE = np.random.default_rng(0).normal(size=(3, 32)) * [[1], [0.01], [0.01]]


def finding(moves=(1, 2, 3), entries=32, **known):
    trail = Trail(OLD[:entries], [np.zeros(entries)], **known)
    for count in moves:
        trail.note((OLD + count * STEP)[:entries])
    return trail.undoing(trail.points[-1])


def test_steps_that_continue_from_the_old_values_show_masters():
    assert finding()
    assert finding(moves=[1], gradient=-STEP)


@pytest.mark.parametrize(
    "detail",
    [
        pytest.param({"is_plain": True}, id="a class of torch.optim"),
        pytest.param({"gradient": -OLD}, id="the gradient leads back"),
        pytest.param({"moves": [1, 1.01, 1.0101]}, id="a solver converges"),
        pytest.param({"moves": [1e-5, 2e-5, 3e-5]}, id="only rounding follows"),
        pytest.param({"moves": [1], "gradient": 0.05 * NOISE - STEP}, id="momentum leads back"),
        pytest.param({"entries": 3}, id="too few entries"),
    ],
)
def test_another_explanation_acquits(detail):
    assert not finding(**detail)


def test_a_pull_towards_the_loaded_values_is_healthy_also_if_old_ones_are_near():
    loaded = np.zeros(32)
    steps = [SampledStep(loaded, OLD / 2, {}), SampledStep(OLD / 2, OLD, {})]
    assert not Trail(NOISE, [loaded, OLD / 2, OLD], steps=steps).undoing(OLD / 2)
