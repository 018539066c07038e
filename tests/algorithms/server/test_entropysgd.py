import math
from functools import partial

import pytest
import torch
from torch import nn

from p2pfl.algorithms.server.entropysgd import ENTROPYSGD, EntropySgdSettings, Wandering
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.batchwise import step_on_a_batch
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.loop import run_virtual
from p2pfl.topology.families import build
from tests.rounds.by_hand import LR, gradient, is_close, small
from tests.rounds.kit import Played

ROUNDS = 3


@pytest.mark.slow
def test_it_is_algorithm_1_at_each_client():
    pull, growth, alpha = 0.7, 1.5, 0.6
    settings = EntropySgdSettings(rounds=ROUNDS, pull=pull, growth=growth, alpha=alpha, noise=0.0)
    played = small(ENTROPYSGD, settings).play()
    x = played.model.initial
    for number in range(ROUNDS):
        means = []
        for shard in played.shards.values():
            at = mean = x
            for _ in range(2):  # a batch is all examples
                at = at - LR * (gradient(played.model, at, shard) + pull * growth**number * (at - x))
                mean = (1 - alpha) * mean + alpha * at
            means.append(mean)
        x = torch.stack(means).mean(0)
    assert is_close(played.params[0], x)


def test_the_noise_is_as_large_as_that_of_langevin_dynamics():
    learner = small(ENTROPYSGD, EntropySgdSettings()).learner(1)
    still = EntropySgdSettings(noise=0.0, alpha=1.0)
    found, noisy = (
        run_virtual(Wandering(step_on_a_batch(learner.train), settings).train(learner, learner.model.initial, 0)).vector
        for settings in (still, EntropySgdSettings(noise=0.01, alpha=1.0))
    )
    moved = (noisy - found).std().item()  # by the noise of two steps; the second gradient hardly sees the first's
    assert moved == pytest.approx(0.01 * math.sqrt(2 * LR), rel=0.15)


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ({"pull": -1.0}, "course.pull is -1.0; it must not be negative"),
        ({"noise": -1.0}, "course.noise is -1.0; it must not be negative"),
        ({"growth": 0.0}, "course.growth is 0.0; it must be above 0"),
        ({"alpha": 0.0}, r"course.alpha is 0.0; it must lie in \(0, 1\]"),
    ],
)
def test_settings(given, sentence):
    with pytest.raises(ConfigError, match=sentence):
        EntropySgdSettings(**given)


def pitted(found, _):
    """A wide valley round 2, and a narrow pit near 0."""
    return ((found - 2).square() / 2 - torch.exp(-(found / 0.1).square() / 2)).mean()


@pytest.mark.slow
def test_it_leaves_a_narrow_pit_for_a_wide_valley():
    """Averaging begins at the bottom of the pit, and stays there."""
    ones = Dataset("ones", torch.ones(40, 1), torch.ones(40), (), torch.arange(40), torch.arange(0))
    ends = []
    for course, settings in ((FEDAVG, FedAvgSettings), (ENTROPYSGD, partial(EntropySgdSettings, noise=0.7))):
        played = Played(course, settings(rounds=30, evaluate="none"), build("star", 3))
        played.train = TrainSpec(lr=0.01, batch_size=2)
        played.model = Model.of(nn.Linear(1, 1, bias=False), pitted, ones.x, ones.y)
        played.model.initial.zero_()
        played.shards = dict.fromkeys(played.shards, ones.train)
        ends.append(played.play().params[0].item())
    assert abs(ends[0]) < 0.1
    assert abs(ends[1] - 2) < 1
