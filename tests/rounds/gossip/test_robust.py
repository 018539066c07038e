"""Gossip with attackers among the neighbours, from the course file on."""

from functools import cache

import pytest

from p2pfl.aggregators.rules import GOSSIP, rules_where
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import AggregationFailed, UpdateMissing

pytestmark = pytest.mark.slow
RULES = [rule for rule in rules_where(lambda row: GOSSIP in row.places) if rule != "mean"]
GRAPH = {"family": "regular", "n": 12, "parameters": {"degree": 6}}


def played(rule, attack="sign-flip", *, byzantine=1, told=lambda *_: None, **more):
    radius = 1.0 if rule == "balance" else 0.0  # this small model moves far in a round
    robust = {"rule": rule, "byzantine": byzantine, "radius": radius}
    given = {
        "course": {"name": "dpsgd", "rounds": 5, "evaluate_every": 5, "robust": robust},
        "topology": GRAPH,
        "model": {"name": "logistic"},
        "train": {"epochs": 3},
        **({"attack": {"name": attack, "seats": [11]}} if attack else {}),
        **more,
    }
    return simulate(prepare(from_mapping(given)), told=told)


@cache
def unhindered():
    return played("mean", "").rounds[-1].metrics["accuracy"]


def test_the_mean_learns_nothing():
    assert played("mean").rounds[-1].metrics["accuracy"] < unhindered() - 0.2


@pytest.mark.parametrize("rule", RULES)
def test_a_robust_rule_hardly_notices(rule):
    assert played(rule).rounds[-1].metrics["accuracy"] > unhindered() - 0.08


def test_models_that_are_no_numbers_are_reported_and_left_out():
    events = []
    outcome = played("nearest", "nan", told=lambda seconds, seat, event: events.append((seat, event)))
    assert outcome.rounds[-1].metrics["accuracy"] > unhindered() - 0.08
    reported = [event for seat, event in events if isinstance(event, UpdateMissing) and seat != 11]
    assert {event.peer for event in reported} == {"seat 11"} and len(reported) == 6 * 5


def test_who_hears_too_few_keeps_its_own_model(tmp_path):
    """Bulyan needs all seven models of a neighbourhood for f = 1, and seat 8 is on its own."""
    trace, events = tmp_path / "trace.csv", []
    trace.write_text("seat,seconds,online\n8,0,0\n")
    away = {"availability": {"trace": str(trace)}}
    played("bulyan", "", told=lambda seconds, seat, event: events.append((seat, event)), **away)
    alone = {seat for seat, event in events if isinstance(event, AggregationFailed)}
    graph = prepare(from_mapping({"course": {"name": "dpsgd"}, "topology": GRAPH})).topology.union
    assert alone == {8, *graph.neighbors(8)}
    assert "there are 6 models; bulyan with byzantine = 1 needs 7" in {
        event.reason for _, event in events if isinstance(event, AggregationFailed)
    }


@pytest.mark.smoke
def test_graphs_that_change_have_to_have_enough_neighbours_in_each_round():
    with pytest.raises(ConfigError, match=r"median against 1 needs 3 updates, and seat \d+ with its neighbours has 2"):
        played("median", topology={"family": "one-peer-exponential", "n": 16})


def test_a_graph_with_too_few_neighbours_is_refused():
    with pytest.raises(ConfigError, match=r"krum against 3 needs 9 updates, and seat \d+ with its neighbours has 7"):
        played("krum", byzantine=3)
