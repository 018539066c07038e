from functools import cache, partial

import numpy as np
import pytest
import torch

from p2pfl.algorithms.gossip.d2 import D2, D2Settings
from p2pfl.algorithms.gossip.gradtrack import GRADTRACK, GradtrackSettings
from p2pfl.algorithms.gossip.led import LED, LedSettings, Steered
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.topology.families import build
from p2pfl.topology.mixing import mixing_matrix
from tests.rounds.descent import descend
from tests.rounds.kit import Played, last_models, local_training


def led(topology, *, train=None, **settings):
    more = {} if train is None else {"train": train}
    return Played(LED, LedSettings(**{"rounds": 5, "evaluators": 0} | settings), topology, **more)


def _constant(extra, params):
    return extra


@pytest.mark.slow
def test_it_is_the_recursion_of_the_paper():
    """With K steps in a round: phi <- phi - lr g - y / K; x <- W phi; y <- y + phi - x."""
    played = led(build("ring", 5), train=TrainSpec(lr=0.2, epochs=3, batch_size=10**6)).play()
    w = torch.from_numpy(mixing_matrix(played.topology, "lazy")).float()
    x = played.model.initial.expand(5, -1)
    y = torch.zeros_like(x)
    for number in range(5):
        phi = torch.stack([descend(played, x[i], i, number, partial(_constant, y[i] / 0.6))[0] for i in range(5)])
        x = w @ phi
        y = y + phi - x
    np.testing.assert_allclose(last_models(played), x.numpy(), atol=2e-5)


# -- the optimum of all ------------------------------------------------------------------------------------------------

ONCE = TrainSpec(lr=0.2, batch_size=10**6, weight_decay=0.5)  # a step of gradient descent on all examples of a seat
TEN = TrainSpec(lr=0.2, batch_size=10**6, weight_decay=0.5, epochs=10)
APART = PartitionSpec("dirichlet", alpha=0.1, min_examples=4)


@cache
def optimum():
    """Of the mean of all seats' losses, by gradient descent in one place."""
    played = Played(LED, LedSettings(), build("ring", 4), train=ONCE, split=APART)
    x = np.tile(played.model.initial.numpy(), (4, 1))
    for _ in range(120):
        x = np.tile(local_training(played, x, 0).mean(0), (4, 1))
    return x


def error(course, settings):
    played = Played(course, settings, build("ring", 4), train=TEN, split=APART).play()
    return np.abs(last_models(played) - optimum()).max()


@pytest.mark.slow
def test_it_reaches_the_optimum_of_all_with_ten_steps_in_a_round_where_others_agree_beside_it():
    assert error(LED, LedSettings(rounds=100, evaluators=0)) < 1e-4
    assert error(D2, D2Settings(rounds=100, evaluators=0)) > 1e-2
    assert error(GRADTRACK, GradtrackSettings(rounds=100, evaluators=0)) > 1e-2


# -- what must be ------------------------------------------------------------------------------------------------------


def test_it_remembers_its_correction_and_how_far_it_trained():
    steps, again = Steered(None), Steered(None)
    assert steps.state() == {"length": 0.0}
    steps.resume({"length": 0.5})
    steps.take(torch.zeros(2), torch.tensor([1.0, 2.0]), torch.tensor([1.5, 1.5]), {})
    again.resume({"params": torch.zeros(2), "round": 3, **steps.state()})
    again.take(torch.zeros(2), torch.zeros(2), torch.zeros(2), {})
    assert again.state()["correction"].tolist() == [1.0, -1.0]
    again.restart()
    assert again.state() == {"length": 0.5}


def test_a_node_that_has_never_trained_corrects_its_model_until_a_restart():
    steps = Steered(None)
    assert steps.take(torch.zeros(2), torch.zeros(2), torch.ones(2), {}).tolist() == [1.0, 1.0]
    again = Steered(None)
    again.resume(steps.state())
    assert again.give(torch.ones(2), torch.ones(2)).tolist() == [2.0, 2.0]
    steps.restart()
    assert steps.state() == {"length": 0.0}


def test_a_node_without_steps_does_not_move_the_optimum_of_the_others():
    nodes, x = [Steered(None) for _ in range(3)], torch.zeros(3, 1)
    for node in nodes[:2]:
        node.resume({"length": 0.1})
    for _ in range(400):
        trained = x.clone()
        for at, least in enumerate((1.0, 3.0)):
            trained[at] -= 0.1 * (x[at] - least - nodes[at].state().get("correction", 0.0))
        given = torch.stack([node.give(*each) for node, *each in zip(nodes, x, trained, strict=True)])
        mixed = (given + given.mean(0)) / 2
        x = torch.stack([node.take(*each, {}) for node, *each in zip(nodes, x, trained, mixed, strict=True)])
    np.testing.assert_allclose(x, 2.0, atol=1e-3)


def test_what_it_cannot_correct_is_refused():
    with pytest.raises(ConfigError, match=r"^train\.optimizer is 'Adam', .* set train.optimizer to 'sgd'"):
        led(build("ring", 4), train=TrainSpec(optimizer="Adam")).play()
    with pytest.raises(ConfigError, match=r"^train\.momentum is 0\.9, .* set train.momentum to 0"):
        led(build("ring", 4), train=TrainSpec(momentum=0.9)).play()
    with pytest.raises(ConfigError, match="which changes; choose a family that does not"):
        led(build("random-matching", 4)).play()
    with pytest.raises(ConfigError, match=r"^course\.restart_every is -1"):
        LedSettings(restart_every=-1)
