import math
from random import Random

import pytest
import torch

from p2pfl.algorithms.server.fedex import FEDEX, FedExSettings, Learning, PersonalExploring
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.topology.families import build
from tests.rounds.by_hand import gradient, is_close, local_of, small

pytestmark = pytest.mark.slow
RATES = (0.01, 0.3, 1.0)


def test_it_is_the_algorithm_of_the_paper():
    """Algorithm 2 in float64: two steps of gradient descent with the rate that each client has drawn."""
    played = small(FEDEX, FedExSettings(rounds=4, over={"lr": RATES}, evaluate="none"), n=6).play()
    params, theta, baseline = played.model.initial, [1 / 3] * 3, None
    for round in range(4):
        models, drawn, losses = [], [], []
        for seat, shard in played.shards.items():
            (which,) = Random(seed_of(0, "configuration", round, seat)).choices(range(3), theta)
            model = params
            for _ in range(2):
                model = model - RATES[which] * gradient(played.model, model, shard)
            before, after = (evaluate(each, played.model, shard).loss for each in (params, model))
            models.append(model)
            drawn.append(which)
            losses.append(min(after, 2 * before))
        mean = sum(losses) / 5
        s = [loss - (mean if baseline is None else baseline) for loss in losses]
        slopes = [sum(s[i] for i in range(5) if drawn[i] == c) / (5 * theta[c]) for c in range(3)]
        eta = math.sqrt(2 * math.log(3)) / max(map(abs, slopes))
        theta = [old * math.exp(-eta * slope) for old, slope in zip(theta, slopes, strict=True)]
        theta = [each / sum(theta) for each in theta]
        params, baseline = sum(models) / 5, mean
    (server,) = played.world.seats[0].roles
    assert is_close(server.state()["central.logits"].softmax(0).float(), torch.tensor(theta))
    assert is_close(played.params[0], params)


def test_it_finds_a_rate_that_works_and_leaves_what_diverges():
    tables = {
        "course": {"name": "fedex", "rounds": 12, "over": {"lr": [0.0001, 0.2, 1e6], "batch_size": [8]}},
        "topology": {"n": 9}, "partition": {"holdout": 0.2},
    }  # fmt: skip
    last = simulate(prepare(from_mapping(tables))).rounds[-1].metrics
    assert (last["likely_lr"], last["likely_batch_size"]) == (0.2, 8)
    assert last["likelihood"] > 0.9
    assert last["accuracy"] > 0.7


@pytest.mark.smoke
def test_equal_losses_move_nothing_and_the_rest_is_remembered():
    model = small(FEDEX, FedExSettings()).model
    up, n = Payload(model, tried=2, losses=2), model.layout.numel
    half = Learning(Payload(model, theta=2), up, [{"lr": 0.1}, {"lr": 0.2}])
    mean = torch.cat((torch.ones(n), torch.tensor([0.5, 0.5, 0.25, 0.25])))
    assert torch.equal(half.absorb(model.initial, mean, 1.0, 0), torch.ones(n))
    assert half.theta.tolist() == [0.5, 0.5]
    again = Learning(Payload(model, theta=2), up, [{"lr": 0.1}, {"lr": 0.2}])
    again.resume(half.state())
    worse = torch.cat((torch.ones(n), torch.tensor([0.5, 0.5, 0.5, 0.25])))
    for each in (half, again):
        each.absorb(model.initial, worse, 1.0, 1)
        assert each.figures() == {"likely_lr": 0.2, "likelihood": pytest.approx(1 / (1 + math.exp(-1.1774)), abs=1e-4)}


@pytest.mark.parametrize(
    ("over", "sentence"),
    [
        ({"rate": [0.1]}, "course.over has 'rate', which [train] does not; take one of epochs, "),
        ({"lr": []}, "course.over.lr is empty; list what is to be tried"),
        ({"lr": [-1]}, "train.lr is -1.0; it must not be negative"),
        ({"epochs": [0.5]}, "course.over: Expected `int`, got `float`"),
        ({"optimizer": ["Adam"]}, "course.over"),
    ],
)
def test_what_cannot_be_tried(over, sentence):
    with pytest.raises(ConfigError) as caught:
        prepare(from_mapping({"course": {"name": "fedex", "over": over}})).roles(0, None)
    assert sentence in str(caught.value)


@pytest.mark.smoke
def test_arms_lie_around_the_course_and_within_what_the_policy_has_seen():
    settings = FedExSettings(over={"lr": (0.001, 10.0), "batch_size": (8, 40)}, around=0.25, arms=200)
    first, *others = settings.near(TrainSpec(lr=0.1, batch_size=10), 0)
    rates, sizes = ([arm[name] for arm in others] for name in ("lr", "batch_size"))
    assert first == {"lr": 0.1, "batch_size": 10} and len(others) == 199
    assert 0.01 <= min(rates) < 0.012 and 0.8 < max(rates) <= 1
    assert set(sizes) == set(range(8, 19))
    with pytest.raises(ConfigError, match=r"train\.lr .* course\.over\.lr"):
        settings.near(TrainSpec(lr=20.0), 0)
    with pytest.raises(ConfigError, match=r"course\.over\.steps"):
        FedExSettings(over={"steps": (0, 9)}, around=0.1)


def test_a_course_with_around_tries_only_such_arms():
    tables = {"course": {"name": "fedex", "rounds": 2, "around": 0.1}, "topology": {"n": 3}, "train": {"lr": 0.05}}
    assert 0.031 < simulate(prepare(from_mapping(tables))).rounds[-1].metrics["likely_lr"] < 0.08


@pytest.mark.smoke
def test_a_personal_theta_takes_adaptive_steps_with_the_clients_own_gains():
    played = small(FEDEX, FedExSettings(rounds=4, over={"lr": RATES}, evaluate="none", personal=True), n=3).play()
    params = played.model.initial
    own = {seat: {"theta": [1 / 3] * 3, "squares": 0.0} for seat in played.shards}
    for round in range(4):
        models = []
        for seat, shard in played.shards.items():
            mine, model = own[seat], params
            (which,) = Random(seed_of(0, "configuration", round, seat)).choices(range(3), mine["theta"])
            for _ in range(2):
                model = model - RATES[which] * gradient(played.model, model, shard)
            models.append(model)
            s = evaluate(model, played.model, shard).loss / evaluate(params, played.model, shard).loss
            slope = (s - mine.get("baseline", s)) / mine["theta"][which]
            mine |= {"baseline": (s + mine.get("baseline", s)) / 2, "squares": mine["squares"] + slope**2}
            mine["theta"][which] *= math.exp(-math.sqrt(2 * math.log(3) / (mine["squares"] or 1)) * slope)
            mine["theta"] = [each / sum(mine["theta"]) for each in mine["theta"]]
        params = sum(models) / 2
    for seat, mine in own.items():
        again = PersonalExploring(None, None, ())
        again.resume(local_of(played, seat).state())
        assert again.logits.softmax(0).tolist() == pytest.approx(mine["theta"], abs=1e-3)
        assert again.state().keys() == {"logits", "baseline", "squares"}
    assert not FEDEX.sleepers(build("star", 3), FedExSettings(personal=True)), "they would forget their theta"
