"""With course.server_trains, seat 0 is the server and a client."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.config import from_mapping
from p2pfl.app.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.app.simulation.run import simulate
from p2pfl.app.status.of_setup import facts_of
from p2pfl.errors import ConfigError
from p2pfl.rounds.learner import seed_of
from tests.rounds.kit import fit


def prepared(tables: dict[str, Any] | None = None, **course: Any) -> Setup:
    usual = {
        "course": {"name": "fedavg", "rounds": 1, "server_trains": True, **course},
        "topology": {"n": 3},
        "data": {"subsample": 0.1},
        "model": {"name": "logistic"},
        "partition": {"scheme": "dirichlet"},
    }
    return prepare(from_mapping(usual | (tables or {})))


def test_the_model_is_the_weighted_mean_of_three_updates() -> None:
    setup = prepared()
    outcome, shards = simulate(setup), setup.shards
    assert list(shards) == [0, 1, 2]
    trained = [
        len(shard) * fit(setup.model.initial, setup.model, shard, setup.config.train, seed_of(0, "fit", 0, seat)).params
        for seat, shard in shards.items()
    ]
    torch.testing.assert_close(outcome.params, sum(trained) / len(setup.dataset.train))
    assert not outcome.own


def test_the_server_measures_on_its_own_rows_too() -> None:
    setup = prepared({"partition": {"scheme": "dirichlet", "consistent": True}}, evaluate="both")
    metrics = simulate(setup).rounds[-1].metrics
    assert len(setup.tests[0]) > 0
    assert metrics["client_loss"] == pytest.approx(metrics["loss"], rel=1e-5)


@pytest.mark.parametrize("name", ["scaffold", "feddyn"])
def test_a_checkpoint_keeps_the_state_of_the_servers_client(name: str) -> None:
    setup = prepared(name=name, rounds=3)
    assert torch.equal(simulate(setup, start=Checkpoint(RunTotals(every=1))).params, simulate(setup).params)


def test_the_status_shows_a_server_and_three_nodes_that_train() -> None:
    facts = facts_of(prepared(), 0, ())
    assert (facts.view, facts.learners) == ("server", 3)


@pytest.mark.parametrize(
    "course",
    [
        *({"name": name} for name in ("fedbuff", "ditto", "apfl", "local")),
        {"coordinator": "elect"},
        {"finetune_epochs": 1},
    ],
)
def test_courses_that_cannot_have_it_refuse_it(course: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"course\.server_trains"):
        prepared(**course)
