"""Clients with validation and test rows measure both, and the validation rows choose the round."""

from typing import Any

import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.rounds.messages import Rating, Score
from p2pfl.rounds.server.clients import _once
from p2pfl.terminal.console import Display

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "course",
    [
        {"name": "ditto", "keep": "best"},
        {"name": "fedavg", "finetune_epochs": 1},
        {"name": "hierarchical"},
        {"name": "dpsgd", "private": ["*bias"]},
    ],
    ids=lambda course: course["name"],
)
def test_both_metrics_equal_plain_torch(course: dict[str, Any]) -> None:
    tables = {
        "course": course | {"rounds": 4, "evaluate": "clients"},
        "topology": {"n": 7},
        "data": {"subsample": 0.3, "standardise": False},
        "partition": {"scheme": "dirichlet", "holdout": 0.2, "consistent": True},
    }
    setup = p2pfl.prepare(p2pfl.from_mapping(tables))
    outcome = p2pfl.simulate(setup)
    rounds = outcome.rounds if "keep" in course else outcome.rounds[-1:]
    kept = max(rounds, key=lambda done: done.metrics["client_accuracy"]).metrics
    for part, name in (("validation", "client_loss"), ("own_test", "client_test_loss")):
        rows = {seat: getattr(setup.learner(seat, Inline()), part).indices for seat in setup.shards}
        outputs = torch.cat([outcome.module(seat)(setup.dataset.x[own]) for seat, own in rows.items()])
        loss = torch.nn.functional.cross_entropy(outputs, setup.dataset.y[torch.cat([*rows.values()])])
        assert kept[name] == pytest.approx(loss.item(), rel=1e-5)


def test_a_robust_rule_bounds_the_weight_of_test_metrics() -> None:
    assert _once(Score(Rating({"test_loss": 1.0}, 5).with_tested(10**6), {})).rating.num_tested == 1


@pytest.mark.parametrize(("holdout", "part"), [(0.05, "validation"), (0.6, "own_test")])
def test_a_policy_judges_the_smaller_part(holdout: float, part: str) -> None:
    tables = {"course": {"name": "ditto"}, "partition": {"holdout": holdout, "consistent": True}}
    setup = p2pfl.prepare(p2pfl.from_mapping(tables))
    facts = SiteData(NodeOptions(), LocalData(), Display(as_json=False, total=0), own_course=True).facts(setup, 1)
    assert facts.measured_rows == len(getattr(setup.learner(1, Inline()), part))
