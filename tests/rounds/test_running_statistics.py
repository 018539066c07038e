"""Running statistics are averaged or stay local, with every algorithm.

The model normalises its inputs, and each round is one step on all rows. So a site's statistics do not depend on the
weights, and plain torch gives what they must be.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.algorithms import (
    Adapt,
    Averaging,
    FedAvgSettings,
    MixingSettings,
    Strategy,
    Trained,
    Training,
    gossip_algorithm,
    server_algorithm,
)
from p2pfl.course.simulation.run import Outcome
from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout
from p2pfl.learn.subset import Pieces
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.running_statistics import GossipStatistics
from p2pfl.rounds.server.wrappers.partial import Partial

pytestmark = pytest.mark.slow
ROUNDS, ROWS, MOMENTUM = 3, 16, 0.9
_DRAW = torch.Generator().manual_seed(0)
SITES = [torch.randn(ROWS, 2, generator=_DRAW) * scale for scale in (0.05, 0.1, 0.3)]
OWN = torch.stack([x.var(0) for x in SITES])


def net() -> nn.Module:
    torch.manual_seed(0)
    layers = OrderedDict(norm=nn.BatchNorm1d(2, momentum=MOMENTUM), body=nn.Linear(2, 4), head=nn.Linear(4, 2))
    return nn.Sequential(layers)


def run(name: str, first: int, rounds: int = ROUNDS, **settings: Any) -> Outcome:
    """`first`: the first seat with data. Names of settings have two underscores for a dot."""
    data = {seat: (x, (x[:, 0] > 0).long()) * 2 for seat, x in enumerate(SITES, first)}
    usual = {"topology.n": first + 3, "partition.scheme": "own", "train.batch_size": ROWS}
    if not first:
        usual["topology.family"] = "full"
    given = {key.replace("__", "."): value for key, value in settings.items()}
    return p2pfl.simulate(model=net(), data=data, algorithm=name, rounds=rounds, settings=usual | given)


def variances(outcome: Outcome, first: int) -> Tensor:
    return torch.stack([outcome.module(seat).norm.running_var for seat in range(first, first + 3)])


def mixed_by(matrix: Tensor) -> Tensor:
    found = torch.ones_like(OWN)
    for _ in range(ROUNDS):
        found = matrix @ found.lerp(OWN, MOMENTUM)
    return found


MEAN, ALONE = torch.full((3, 3), 1 / 3), torch.eye(3)
CHAIN = torch.tensor([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3


class Overshooting(Adapt):
    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        return trained - params

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        return params + 2 * mixed


class OvershootingServer(Averaging):
    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return params - 0.5 * round

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        return params.lerp(mean, 2.0)


class OvershootingClient(Training):
    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round)
        return Trained(received.lerp(found.params, 2.0), found.num_examples, found.loss)


class SubtractingServer(Averaging):
    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        return params - mean


class SubtractingClient(Training):
    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round)
        return Trained(received - found.params, found.num_examples, found.loss)


@dataclass(frozen=True)
class OwnGossipSettings(MixingSettings):
    name: str = "own"


OWN_GOSSIP = gossip_algorithm("own", OwnGossipSettings, lambda context: Overshooting(context.learner.parts))
OWN_SERVER = server_algorithm(
    "own", FedAvgSettings, lambda learner, _: Strategy(learner.parts, learner.parts, OvershootingServer, Training)
)
OWN_CLIENT = server_algorithm(
    "own", FedAvgSettings, lambda learner, _: Strategy(learner.parts, learner.parts, Averaging, OvershootingClient)
)
UNDECLARED_DIFFERENCES = server_algorithm(
    "own",
    FedAvgSettings,
    lambda learner, _: Strategy(learner.parts, learner.parts, SubtractingServer, SubtractingClient),
)


@pytest.mark.parametrize(
    ("name", "settings", "matrix"),
    [
        ("d2", {}, (MEAN + ALONE) / 2),
        ("gradtrack", {"topology__family": "chain"}, CHAIN),
        ("dpsgd", {"course__order": "combine"}, MEAN),
        (f"{__name__}:OWN_GOSSIP", {}, MEAN),
        ("dpsgd", {"course__private": ["head.*"]}, ALONE),
        ("d2", {"course__private": ["head.*"], "course__finish": "agree"}, ALONE),
    ],
)
def test_gossip_only_mixes_them(name: str, settings: dict[str, Any], matrix: Tensor) -> None:
    torch.testing.assert_close(variances(run(name, 0, **settings), 0), mixed_by(matrix))


@pytest.mark.parametrize(
    ("name", "settings", "matrix"),
    [
        ("scaffold", {"course__server_lr": 2.0}, MEAN),
        ("fedbuff", {"course__server_lr": 2.0, "course__goal": 3}, MEAN),
        (f"{__name__}:OWN_SERVER", {}, MEAN),
        (f"{__name__}:OWN_CLIENT", {}, MEAN),
        (f"{__name__}:UNDECLARED_DIFFERENCES", {}, MEAN),
        ("fedper", {}, ALONE),
        ("atc", {}, ALONE),
        ("fedavgm", {"course__private": ["head.*"], "course__evaluate": "clients"}, ALONE),
        ("apfl", {}, ALONE),
    ],
)
def test_a_server_only_averages_them(name: str, settings: dict[str, Any], matrix: Tensor) -> None:
    torch.testing.assert_close(variances(run(name, 1, **settings), 1), mixed_by(matrix))


@pytest.mark.parametrize("name", ["swift", "adpsgd"])
def test_stale_changes_lead_to_no_variance_below_those_of_the_sites(name: str) -> None:
    found = variances(run(name, 0, devices__spread=1.0, network__latency_ms=0), 0)
    assert (found >= OWN.min(0).values).all()
    assert (found < 0.3).all()


@pytest.mark.smoke
def test_fedbuff_takes_those_of_a_stale_update_and_not_their_change() -> None:
    found = variances(run("fedbuff", 1, 2, course__goal=1, course__discount="constant"), 1)[0]
    assert any(torch.allclose(found, torch.ones(2).lerp(own, MOMENTUM)) for own in OWN)


def test_push_sum_averages_them_whatever_the_weights_of_its_nodes() -> None:
    split = torch.tensor([[2, 3, 3], [2, 3, 0], [2, 0, 3]]) / 6  # on a star; each sender makes equal shares
    found, weights = torch.ones_like(OWN), torch.ones(3, 1)
    for _ in range(ROUNDS):
        sums = split @ (weights * found.lerp(OWN, MOMENTUM))
        weights = split @ weights
        found = sums / weights
    torch.testing.assert_close(variances(run("pushsum", 0, topology__family="star"), 0), found)


def test_those_beside_a_personal_head_do_not_reach_the_server() -> None:
    assert run("fedper", 1).params[-4:].tolist() == pytest.approx([0, 0, 1, 1])


def test_a_client_of_an_earlier_release_resumes_without_statistics_of_its_own() -> None:
    nothing = Pieces(Layout.of(net()), ())
    half = Partial(nothing, nothing, Training())
    half.resume({"kept": torch.ones(3)})
    assert half.state().keys() == {"kept"}


@pytest.mark.smoke
def test_in_another_format_a_negative_variance_is_replaced_by_the_trained_one() -> None:
    model = Model.of(net(), nn.functional.cross_entropy, SITES[0], torch.zeros(ROWS, dtype=torch.int64))
    rule = GossipStatistics(model, Payload(model, params=1), is_mean=True)
    taken, trained = -torch.ones_like(model.initial), torch.full_like(model.initial, 0.5)
    taken[-1] = 2
    assert rule.settled(taken, trained, None)[-4:].tolist() == [-1, -1, 0.5, 2]
    assert taken[-2] == -1


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("dpsgd", {"course__private": ["head.*"]}),
        ("dpsgd", {"course__personal": "ditto"}),
        ("dpsgd", {"course__finetune_epochs": 1}),
        ("pens", {"course__candidates": 2, "course__best": 1}),
    ],
)
def test_personal_models_are_not_handed_out_as_their_mean(name: str, settings: dict[str, Any]) -> None:
    outcome = run(name, 0, 1, **settings)
    with pytest.raises(p2pfl.ConfigError, match="seat"):
        outcome.module()
    assert outcome.params.isfinite().all()
