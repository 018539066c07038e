"""What a user's own algorithm asks of a script's training is applied, or is refused with a way that works."""

import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.algorithms import Averaging, FedAvgSettings, Strategy, Trained, Training, server_algorithm
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from p2pfl.rounds.script_hooks import WatchedSteps
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
STEPS = 3


def sgd(**options):
    return lambda weights: torch.optim.SGD(weights, **{"lr": 0.05, **options})


def descending(optimizer_of=sgd(), rounds=2):  # noqa: B008 - it has no state
    """Site i minimises (w - i - 1)² / 2 from 0."""
    model = nn.ParameterList([torch.zeros(1)])
    optimizer = optimizer_of(model.parameters())
    with p2pfl.Group() as group:
        for round in group.rounds(model, rounds):
            for _ in range(STEPS):
                optimizer.zero_grad()
                ((model[0] - group.index - 1) ** 2 / 2).backward()
                optimizer.step()
            round.average(10)
    return model[0].item(), optimizer.param_groups[0].get("momentum")


def by_hand(mu=0.0, momentum=0.0):
    """Two rounds of FedAvg. The problem is linear, so the mean site, which aims at 2, stands for all three."""
    start = 0.0
    for _ in range(2):
        weight, speed = start, 0.0
        for _ in range(STEPS):
            speed = momentum * speed + weight - 2 + mu * (weight - start)
            weight -= 0.05 * speed
        start = weight
    return start


@pytest.fixture
def simulate(monkeypatch):
    def run(train=None, *arguments, script=descending, personal=None):
        hooks = {name: hook for name, hook in (("train", train), ("personal", personal)) if hook}
        client = type("Client", (Training,), hooks)
        own = server_algorithm("own", FedAvgSettings, lambda at, _: Strategy(at.parts, at.parts, Averaging, client))
        name = f"OWN_{id(own)}"  # a path is looked up only once
        monkeypatch.setattr(sys.modules[__name__], name, own, raising=False)
        settings = {"topology.family": "star", "unmasked": True, "course.name": f"{__name__}:{name}"}
        return p2pfl.simulate(script, nodes=3, arguments=arguments, settings=settings).results[0]

    return run


def fitting(options_of=lambda learner: {}, then=lambda learner, found, round: None):
    async def train(self, learner, received, round):
        found = await learner.fit(received, round, **options_of(learner))
        then(learner, found, round)
        return Trained(found.params, found.num_examples, found.loss)

    return train


def with_train(**changes):
    return fitting(lambda learner: {"train": replace(learner.train, **changes)})


@pytest.mark.parametrize("setting", ["proximal", "momentum"])
def test_a_proximal_term_and_a_momentum_are_applied_and_the_optimizer_is_left_as_it_was(simulate, setting):
    weight, own_momentum = simulate(with_train(**{setting: 0.8}))
    assert weight == pytest.approx(by_hand(**{"mu" if setting == "proximal" else setting: 0.8}), rel=1e-5)
    assert own_momentum == 0


def test_the_steps_and_the_rate_are_those_of_the_script(simulate):
    seen = set()
    simulate(fitting(then=lambda learner, found, round: seen.add((found.steps, learner.train.rate(round)))))
    [(steps, rate)] = seen
    assert (steps, rate) == (STEPS, pytest.approx(0.05))


def test_an_algorithm_that_reads_nothing_takes_any_optimizer_and_any_model(simulate):
    assert simulate(fitting(), torch.optim.Adam)[0] == pytest.approx(6e-3, rel=1e-2)
    assert simulate(fitting(), script=with_arrays) == 2


def with_arrays():
    weight = np.zeros(1, np.float32)
    with p2pfl.Group() as group:
        for round in group.rounds(weight, 2):
            weight += 1
            round.average()
    return weight[0]


async def twice(self, learner, received, round):
    await learner.fit(received, round)
    return await fitting()(self, learner, received, round)


async def measuring(self, learner, received, round):
    await learner.evaluate(received, learner.shard)


def reading(number_of):
    return fitting(then=lambda learner, found, round: 2 * number_of(learner, found))


RATE = reading(lambda learner, found: learner.train.rate(0))
REFUSED = {
    "epochs": (with_train(epochs=5), sgd(), "sets train.epochs"),
    "usual-epochs": (with_train(epochs=1), sgd(), "sets train.epochs"),
    "own-rate": (with_train(lr=0.01), sgd(), "sets train.lr"),
    "clip": (with_train(clip=1.0), sgd(), "sets train.clip"),
    "other-momentum": (with_train(momentum=0.8), sgd(momentum=0.5), "your optimizer has 0.5"),
    "momentum-for-adam": (with_train(momentum=0.8), torch.optim.Adam, "torch.optim.SGD"),
    "memory": (fitting(lambda learner: {"memory": torch.empty(0)}), sgd(), "state of the optimizer"),
    "loss": (reading(lambda learner, found: found.loss), sgd(), "the loss of the training"),
    "batch": (reading(lambda learner, found: learner.train.batch_size), sgd(), "train.batch_size"),
    "lr": (reading(lambda learner, found: learner.train.lr), sgd(), r"rate\(round\)"),
    "rows": (reading(lambda learner, found: len(learner.shard)), sgd(), "num_examples"),
    "rate-of-adam": (RATE, torch.optim.Adam, "SGD without momentum"),
    "rate-with-momentum": (RATE, sgd(momentum=0.5), "SGD without momentum"),
    "early-rate": (fitting(lambda learner: learner.train.rate(0)), sgd(), "after its training"),
    "second-pass": (twice, sgd(), "second training"),
    "evaluation": (measuring, sgd(), "measures a loss"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_what_a_script_cannot_do_or_has_not_told_is_refused(simulate, case):
    train, optimizer_of, said = REFUSED[case]
    with pytest.raises(ConfigError, match=said):
        simulate(train, optimizer_of)


@pytest.mark.parametrize("train", [with_train(proximal=1.0), reading(lambda learner, found: found.steps)])
def test_hooks_need_a_module(simulate, train):
    with pytest.raises(ConfigError, match="needs a torch module"):
        simulate(train, script=with_arrays)


def test_a_personal_training_at_the_end_is_refused(simulate):
    async def personal(self, learner, served):
        return (await learner.fit(served, 0)).params

    with pytest.raises(ConfigError, match="second training"):
        simulate(personal=personal)


def test_dfedavgm_starts_the_momentum_of_a_kept_optimizer_anew_in_each_round():
    settings = {"course.name": "dfedavgm", "topology.family": "full", "unmasked": True}
    [(weight, _), *_] = p2pfl.simulate(descending, nodes=3, arguments=[sgd(momentum=0.9)], settings=settings).results
    assert weight == pytest.approx(by_hand(momentum=0.9), rel=1e-5)


def test_the_steps_after_a_lost_mean_add_to_those_before_it():
    assert WatchedSteps(2, 0.3, "").then(WatchedSteps(4, 0.6, "")) == (6, pytest.approx(0.5), "")
    assert WatchedSteps().then(WatchedSteps(4, 0.6, "")) == (4, 0.6, "")


def test_check_refuses_a_second_model_for_a_script(tmp_path, capsys):
    file = tmp_path / "job.toml"
    file.write_text('model.name = "script"\ntopology = {family = "star", n = 4}\ncourse.name = "ditto"\n')
    assert main(["check", str(file)]) == 2
    assert "second model" in capsys.readouterr().err


def test_a_run_with_a_second_model_that_has_begun_resumes_after_a_restart(tmp_path, monkeypatch):
    def script():
        model = nn.ParameterList([torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with p2pfl.Group() as group:
            for round in group.rounds(model, 3):
                monkeypatch.undo()  # the upgrade
                optimizer.zero_grad()
                ((model[0] - group.index) ** 2).backward()
                optimizer.step()
                round.average()
        return model[0].item()

    monkeypatch.setattr("p2pfl.script.course_backend.seat.why_not_script", lambda tables: "")
    settings = {"course.name": "ditto", "unmasked": True, **outage(tmp_path, "1,45,0", "1,50,1")}
    outcome = p2pfl.simulate(script, nodes=3, train_seconds=10, settings=settings)
    assert outcome.sites[1].restarts == 1
    assert outcome.results == sorted(set(outcome.results))  # the personal models


def test_the_server_cannot_make_a_site_send_its_normalisation_layers():
    def script():
        with p2pfl.Group() as group:
            second = nn.LayerNorm(2, bias=False) if group.index else nn.PReLU(2, 1.0)  # the same tensors
            for round in group.rounds(nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2), second), 1):
                round.average()

    with pytest.raises(ConfigError, match="other normalisation layers"):
        p2pfl.simulate(script, nodes=3, settings={"course.name": "fedbn"})


def test_a_server_without_a_run_refuses_a_second_model_instead_of_waiting(tmp_path, capsys):
    file = tmp_path / "job.toml"
    file.write_text('model.name = "script"\ntopology = {family = "star", n = 4}\ncourse.name = "ditto"\n')
    options = ["--course", str(file), "--listen", "127.0.0.1:0", "--runs", str(tmp_path / "runs")]
    assert main(["node", *options]) == 2
    assert "second model" in capsys.readouterr().err
