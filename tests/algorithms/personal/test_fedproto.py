import pytest
import torch
from torch.nn import functional

from p2pfl.algorithms.personal.fedproto import FEDPROTO, FedProtoSettings, Meeting, Showing
from p2pfl.course.build import prepare
from p2pfl.course.simulation.run import simulate
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.prototypes import LinearHead
from p2pfl.learn.training.batches import batches
from tests.algorithms.personal.architectures import SEATS, check_hosts_and_restarts, different, examples, forward
from tests.rounds.by_hand import LR, is_close, local_of, served, small

pytestmark = pytest.mark.slow
PULL, ROUNDS, WIDTH = 0.7, 3, 6


def descended(model, flat, shard, prototypes, steps=2):
    x, y = shard.dataset.batch(shard.indices)
    for _ in range(steps):
        flat = flat.detach().requires_grad_()
        logits, features = forward(model, flat, x)
        near = [
            (f - prototypes[int(c)]).square().mean() for f, c in zip(features, y, strict=True) if int(c) in prototypes
        ]
        loss = functional.cross_entropy(logits, y) + PULL * sum(near) / len(y)
        flat = flat - LR * torch.autograd.grad(loss, flat)[0]
    return flat.detach()


@pytest.mark.parametrize(
    "split", [PartitionSpec("dirichlet", alpha=1.0), PartitionSpec("classes", classes_per_client=4)]
)
def test_it_is_the_algorithm_of_the_paper(split):
    played = small(FEDPROTO, FedProtoSettings(rounds=ROUNDS, pull=PULL), split=split)
    played.settings = FedProtoSettings(rounds=ROUNDS, pull=PULL)
    played.play()
    model, own, prototypes = played.model, dict.fromkeys(played.shards, played.model.initial), {}
    for _ in range(ROUNDS):
        seen = {}
        for seat, shard in played.shards.items():
            own[seat] = descended(model, own[seat], shard, prototypes)
            x, y = shard.dataset.batch(shard.indices)
            for feature, label in zip(forward(model, own[seat], x)[1], y.tolist(), strict=True):
                seen.setdefault(label, []).append(feature)
        prototypes |= {label: torch.stack(features).mean(0) for label, features in seen.items()}
    for seat in played.shards:
        assert is_close(played.params[seat], own[seat])
    state = played.world.seats[0].roles[0].state()
    for label, expected in prototypes.items():
        assert is_close(state["central.prototypes"][label], expected)
    assert state["central.known"].tolist() == [float(label in prototypes) for label in range(10)]
    assert torch.equal(played.params[0], model.initial)


def test_a_class_that_a_round_brings_nothing_of_keeps_its_prototype_and_all_survive():
    half = Meeting(3, 1, None)
    half.absorb(torch.ones(1), torch.tensor([1.0, 0.0, 3.0, 0.25, 0.0, 0.75]), 1.0, 0)
    assert half.broadcast(torch.ones(1), 1).tolist() == [4.0, 0.0, 4.0, 1.0, 0.0, 1.0]
    half.absorb(torch.ones(1), torch.tensor([2.0, 1.0, 0.0, 0.5, 0.5, 0.0]), 1.0, 0)
    other = Meeting(3, 1, None)
    other.resume(half.state())
    assert other.broadcast(torch.ones(1), 2).tolist() == [4.0, 2.0, 4.0, 1.0, 1.0, 1.0]


@pytest.mark.smoke
def test_the_own_model_survives():
    played = small(FEDPROTO, FedProtoSettings(rounds=1)).play()
    half, other = local_of(played, 1), Showing(LinearHead.of(played.model), FedProtoSettings())
    assert other.state() == {}
    other.resume(half.state())
    assert torch.equal(served(other, played.learner(1), played.params[0]), played.params[1])


@pytest.mark.parametrize("predict", ["outputs", "prototype"])
def test_different_models_share_prototypes(predict):
    setup = prepare(different("fedproto", course={"pull": PULL, "predict": predict}, train={"lr": LR}))
    models = {seat: setup.at(seat).model for seat in SEATS}
    own, prototypes = {seat: model.initial for seat, model in models.items()}, {}
    labels = torch.cat([examples(setup, seat)[1] for seat in SEATS])
    for _ in range(ROUNDS):
        own = {seat: descended(models[seat], own[seat], setup.shards[seat], prototypes, 1) for seat in SEATS}
        features = torch.cat([forward(models[seat], own[seat], examples(setup, seat)[0])[1] for seat in SEATS])
        prototypes = {label: features[labels == label].mean(0) for label in range(10)}
    outcome, x = simulate(setup), setup.dataset.x
    for seat, model in models.items():
        logits, features = forward(model, own[seat], x)
        if predict == "prototype":
            logits = -(features[:, None] - torch.stack([*prototypes.values()])).square().sum(2)
        torch.testing.assert_close(forward(model, outcome.own[seat], x)[0].softmax(1), logits.softmax(1))


def test_hosts_and_restarts_give_the_same_models(tmp_path):
    check_hosts_and_restarts(different("fedproto", course={"predict": "prototype"}), tmp_path)


def test_features_need_one_width():
    with pytest.raises(ConfigError, match=r"nodes\.3 has 7 inputs"):
        prepare(different("fedproto", nodes={"3": {"model": {"hidden": [7]}}}))


def own_training(params, model, shard, spec, seed):
    with model.using(params, training=True) as weights:
        for x, y in batches(shard, spec, seed):
            for weight, gradient in zip(
                weights, torch.autograd.grad(model.loss(model.module(x), y), weights), strict=True
            ):
                weight.data.sub_(gradient, alpha=spec.lr)
    return params, len(shard), 0.0


def test_a_training_function_of_the_user_gets_the_pull_in_its_loss():
    trains = ({}, {"function": f"{__name__}:own_training"})
    usual, own = (simulate(prepare(different("fedproto", train=train))).own[3] for train in trains)
    torch.testing.assert_close(own, usual)


def test_settings():
    with pytest.raises(ConfigError, match=r"course.pull is -1; it must not be negative"):
        FedProtoSettings(pull=-1)
