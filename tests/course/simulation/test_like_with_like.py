"""The runs of a sweep get the same sites, rows and first weights, and have a metric in common."""

from typing import Any

import pytest
import torch
from matplotlib.figure import Figure
from torch import nn

import p2pfl
from p2pfl.algorithms.server.fedprox import FedProxSettings
from p2pfl.course.simulation import api

pytestmark = pytest.mark.slow
X = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] > 0).long()


def sweep(algorithms: Any, course: Any = None, **given: Any) -> p2pfl.Sweep:
    return p2pfl.sweep(course, algorithms=algorithms, **{"seeds": [0], "data": (X, Y), "rounds": 2, **given})


def test_all_algorithms_get_the_same_rows_and_first_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, simulate = [], api.simulate_setup

    def watched(setup: p2pfl.Setup, **options: Any) -> p2pfl.Outcome:
        rows = [[each.indices.tolist() for each in part.values()] for part in (setup.shards, setup.tests)]
        seen.append((rows, setup.dataset.test_indices.tolist(), setup.model.initial.tolist()))
        return simulate(setup, **options)

    monkeypatch.setattr(api, "simulate_setup", watched)
    sweep(["fedavg", "dpsgd", "hierarchical", "fedbuff", "fedper", "ifca", "local", "pooled"], rounds=1, workers=1)
    assert len(seen) == 8
    assert all(each == seen[0] for each in seen)


@pytest.mark.smoke
def test_gossip_among_all_is_the_server_s_mean() -> None:
    found = sweep(["fedavg", "dpsgd"], {"topology": {"n": 4, "family": "full"}}, settings={"train.batch_size": 80})
    torch.testing.assert_close(found.outcomes["fedavg"][0].params, found.outcomes["dpsgd"][0].params)


def test_personal_and_common_models_share_a_metric_of_unseen_rows() -> None:
    noise = torch.randint(2, (400,), generator=torch.Generator().manual_seed(1))
    settings = {
        "train.epochs": 60,
        "train.batch_size": 80,
        "topology.n": 4,
        "train.lr": 0.05,
        "train.optimizer": "Adam",
    }
    found = sweep(["fedavg", "dpsgd", "local"], data=(X, noise), settings=settings, rounds=1)
    assert found.frame().client_accuracy.between(0.3, 0.7).all()  # `local` knows its own rows by heart
    assert found.plot(axes=Figure().subplots()).get_ylabel() == "client_accuracy"


def test_settings_of_the_user_stay() -> None:
    found = sweep(["fedavg", "ditto"], settings={"course.evaluate": "server"})
    assert "client_accuracy" not in found.frame()
    held_out = {"partition.holdout": 0.2}
    alone = p2pfl.simulate(algorithm="ditto", data=(X, Y), rounds=2, settings=held_out)
    assert sweep(["fedavg", "ditto"], settings=held_out).outcomes["ditto"][0].rounds == alone.rounds


def test_a_settings_object_gets_the_rounds_of_the_course_unless_it_has_its_own(
    caplog: pytest.LogCaptureFixture,
) -> None:
    algorithms = {"name": "fedavg", "object": FedProxSettings(mu=0.3), "own": FedProxSettings(rounds=1)}
    found = sweep(algorithms, {"course": {"name": "fedavg", "rounds": 3}}, rounds=None)
    assert [len(each[0].rounds) for each in found.outcomes.values()] == [3, 3, 1]
    assert "name 3, object 3, own 1" in caplog.text


def test_what_stays_unlike_is_said(caplog: pytest.LogCaptureFixture) -> None:
    sweep(["fedavg", "fedprox"])
    assert not any(word in caplog.text for word in ("amounts of training", "first weights", "own models", "like with"))
    sweep(["fedavg", "ditto", "dpsgd"], model=nn.Linear(4, 2), seeds=[0, 1])
    assert "fedavg 1.0, ditto 2.0, dpsgd 1.0" in caplog.text
    assert "course.server_trains = true for fedavg\n" in caplog.text
    assert "topology.n = 10 for ditto" in caplog.text
    assert "runs code" not in caplog.text
    assert "first weights" in caplog.text
    assert "own models" in caplog.text


def test_sites_with_data_of_their_own_keep_their_seats(caplog: pytest.LogCaptureFixture) -> None:
    data = {seat: (X[seat::4], Y[seat::4]) for seat in range(4)}
    sweep(["fedavg", "ditto", "dpsgd"], data=data, settings={"partition.scheme": "own", "topology.n": 3})
    assert "fedavg 3, ditto 2, dpsgd 3" in caplog.text
