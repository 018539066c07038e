"""Realistic deployments, each with many features at once: they run as written, and learn."""

import pytest

from p2pfl.compute.job import EvaluateJob
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

NOISE = {"epsilon": 8.0, "deterministic_noise": True}
DP_SGD = {"privacy": {"mode": "ldp", "unit": "example", **NOISE}, "train": {"steps": 3, "batch_size": 64, "lr": 2.0}}


def run(**tables):
    """The outcome of a course that has kept its epsilon, and the accuracy of its final model."""
    setup = prepare(from_mapping({"model": {"name": "logistic"}, "partition": {"scheme": "iid"}, **tables}))
    outcome = simulate(setup)
    assert 0 < setup.report().epsilon <= NOISE["epsilon"]
    accuracy = EvaluateJob(outcome.params, setup.model, setup.dataset.test)().accuracy
    return outcome, accuracy


def test_phones_with_fedadam_secure_sums_distributed_noise_and_compression():
    _, accuracy = run(
        world={"profile": "phones"},
        course={
            "name": "fedavg",
            "rounds": 10,
            "server_optimizer": "adam",
            "server_lr": 0.1,
            "privacy": "secagg",
            "fraction": 0.2,
            "min_clients": 25,
        },
        topology={"n": 151},
        train={"lr": 0.5, "epochs": 3},
        privacy={"mode": "ddp", "clip": 0.3, **NOISE},
        compress={"up": {"select": "random-k", "fraction": 0.5}},
    )
    assert accuracy > 0.6


def test_open_fedbuff_with_dp_sgd_compression_and_a_server_optimizer():
    _, accuracy = run(
        course={"name": "fedbuff", "rounds": 30, "server_optimizer": "adam"},
        topology={"open": True, "n": 7},
        compress={"up": {"select": "top-k", "fraction": 0.25}},
        **DP_SGD,
    )
    assert accuracy > 0.75


def test_open_gossip_with_churn_an_attacker_a_robust_rule_dp_sgd_and_one_final_model():
    def with_rule(rule):
        return run(
            course={"name": "dpsgd", "rounds": 15, "finish": "agree", "robust": {"rule": rule}},
            topology={"open": True, "n": 8, "degree": 5},
            availability={"replaced": 0.25},
            attack={"name": "sign-flip", "seats": [5], "strength": 10.0},
            **DP_SGD,
        )

    outcome, accuracy = with_rule("median")
    assert not outcome.own, "all nodes end with the same model"
    assert accuracy > 0.75
    assert with_rule("mean")[1] < 0.3
