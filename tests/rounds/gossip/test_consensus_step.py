"""Gamma by the compression: nodes that learn nothing come together with it."""

import pytest
import torch

from p2pfl.algorithms.gossip.choco import CHOCO, ChocoSettings, Replicated
from p2pfl.algorithms.gossip.deepsqueeze import Squeezing
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.rounds.gossip.consensus_step import carried, step_of_differences, step_of_models
from p2pfl.topology.families import build
from p2pfl.topology.mixing import mixing_matrix
from tests.rounds.kit import Played
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
COMPRESSED = {
    "four bits": UpSpec(values="uniform", bits=4),
    "two bits": UpSpec(values="uniform", bits=2),
    "signs": UpSpec(values="sign"),
    "three tenths": UpSpec(select="top-k", fraction=0.3),
    "a tenth": UpSpec(select="top-k", fraction=0.1),
    "a random tenth": UpSpec(select="random-k", fraction=0.1),
}


def left(kind, spec, gamma, rounds=150):
    """The distance of eight on a torus from their mean, relative to the first."""
    played = Played(CHOCO, ChocoSettings(), build("torus", 8))
    weights = torch.from_numpy(mixing_matrix(played.topology)).float()
    nodes = [kind(played.learner(seat), spec, gamma) for seat in range(8)]
    x = first = torch.randn(8, played.model.layout.numel, generator=torch.Generator().manual_seed(0))
    for number in range(rounds):
        for node in nodes:
            node._round = number  # by which random numbers are drawn
        mixed = weights @ torch.stack([node.give(own, own) for node, own in zip(nodes, x, strict=True)])
        x = torch.stack([node.take(own, own, mix, {}) for node, own, mix in zip(nodes, x, mixed, strict=True)])
    return float((x - x.mean(0)).norm() / (first - first.mean(0)).norm())


@pytest.mark.parametrize("name", sweep(COMPRESSED, ["four bits", "signs", "a random tenth"]))
def test_nodes_that_send_differences_agree(name):
    spec = COMPRESSED[name]
    assert left(Replicated, spec, step_of_differences(spec)) < 0.5


@pytest.mark.parametrize("name", sweep(COMPRESSED, ["two bits", "three tenths", "a random tenth"]))
def test_nodes_that_send_whole_models_do_not_drift_apart(name):
    spec = COMPRESSED[name]
    assert left(Squeezing, spec, step_of_models(spec)) < 1


def test_they_do_if_they_go_further():
    tenth = COMPRESSED["a tenth"]
    assert left(Replicated, tenth, 1.0, rounds=60) > 1
    assert left(Squeezing, tenth, 1.0, rounds=60) > 1


@pytest.mark.smoke
def test_all_the_way_is_right_where_little_is_withheld():
    assert carried(UpSpec()) == step_of_differences(UpSpec()) == step_of_models(UpSpec()) == 1
    assert step_of_differences(COMPRESSED["three tenths"]) == 1
    normal = torch.distributions.Normal(0, 1)
    edge = normal.icdf(torch.tensor(0.95))
    share = 0.1 + 2 * float(edge * normal.log_prob(edge).exp())  # of the square, in the largest tenth
    assert carried(COMPRESSED["a tenth"]) == pytest.approx(share, abs=0.02)
