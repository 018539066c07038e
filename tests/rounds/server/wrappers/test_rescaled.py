"""A user's server half without `rescale` gets its sums by share corrected, and nothing else."""

import numpy as np
import pytest
import torch

from p2pfl.errors import ConfigError
from p2pfl.rounds.server.strategy import Averaging, rescale
from p2pfl.rounds.server.wrappers.rescaled import with_rescale

MEANS = np.array([[1.0, -2.0], [3.0, 5.0], [0.5, 4.0]])
SHARES, FACTORS = np.array([0.4, 0.2, 0.7]), [1.0, 0.5, 3.0]


class Mixed(Averaging):
    remembered = ("control", "seen", "momentum", "plain", "model", "rounds")

    def __init__(self):
        self.control, self.momentum, self.plain, self.model = None, torch.zeros(2), torch.zeros(2), torch.ones(2)
        self.seen, self.rounds = 0, 0

    def absorb(self, params, mean, share, round):
        self.control = share * mean + (0 if self.control is None else self.control)
        self.seen += share
        self.momentum = 0.9 * self.momentum + share * mean
        self.plain += mean
        self.model += share * mean
        self.rounds += 1
        return mean


def after_rounds(half):
    for round, (mean, share, factor) in enumerate(zip(MEANS, SHARES.tolist(), FACTORS, strict=True)):
        rescale(half, factor)
        half.absorb(torch.zeros(2), torch.tensor(mean).float(), share, round)
    return {name.removeprefix("own."): value for name, value in half.state().items()}


def test_only_sums_by_share_are_corrected(caplog):
    found = after_rounds(with_rescale(Mixed))
    corrected = SHARES * [1.5, 3, 1]
    expected = {"control": corrected @ MEANS, "seen": corrected.sum(), "momentum": SHARES * [0.81, 0.9, 1] @ MEANS}
    expected |= {"plain": MEANS.sum(0), "model": 1 + SHARES @ MEANS, "rounds": 3}
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value, rtol=1e-6, err_msg=name)
    assert not caplog.records


def test_an_own_rescale_and_a_half_without_a_spare_are_left_alone():
    class Declared(Mixed):
        def rescale(self, factor):
            pass

    only = Mixed()
    for make in (Declared, lambda: only):
        np.testing.assert_allclose(after_rounds(with_rescale(make))["control"], SHARES @ MEANS, rtol=1e-6)


def test_a_half_that_fails_the_trial_stops_the_server():
    class Asking(Mixed):
        def absorb(self, params, mean, share, round):
            return self.reply * super().absorb(params, mean, share, round)

    half = with_rescale(Asking)
    half._inner.reply = 1
    with pytest.raises(ConfigError, match=r"Asking.*rescale"):
        after_rounds(half)
