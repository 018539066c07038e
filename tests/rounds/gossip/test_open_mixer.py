"""Open courses among peers, in simulations."""

import asyncio

import networkx as nx
import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import RoundStarted, Trouble
from p2pfl.node.overlay.events import NeighboursChanged
from p2pfl.rounds.gossip.live_graph import GapProbe
from p2pfl.rounds.gossip.node import GossipTraining
from p2pfl.sim.report import Departed

pytestmark = pytest.mark.slow
OPENING = ["dpsgd", "gossip-diloco", "epidemic", "adpsgd", "pushsum", "gossip-learning"]
SMALL = {"model": {"name": "logistic"}, "train": {"lr": 0.5}}


def course(name, n, rounds, degree=3, **more):
    table = {"name": name, "rounds": rounds, "evaluate_every": rounds, **more.pop("course", {})}
    return {"course": table, "topology": {"open": True, "n": n, "degree": degree}, **SMALL, **more}


@pytest.mark.parametrize(("name", "weights"), [("dpsgd", "examples"), ("dpsgd", "equal"), ("adpsgd", "equal")])
def test_mixing_keeps_the_mean_while_links_change(name, weights, monkeypatch):
    """Nobody trains here, and a node of adpsgd tells its rows only after a training."""

    async def untrained(self, node, round, training):
        await asyncio.sleep(0.5)
        training.close()

    monkeypatch.setattr(GossipTraining, "attempt", untrained)
    firsts, rows, changes = [], [], []

    def made(seat):
        role = seat.roles[0]
        role.params = torch.randn(len(role.params), generator=torch.Generator().manual_seed(seat.tap.seat))
        firsts.append(role.params)
        rows.append(len(role._learner.shard) if weights == "examples" else 1)

    def told(seconds, seat, event):
        changes.append(isinstance(event, NeighboursChanged))

    tables = course(name, 14, 10, course={"weights": weights}, network={"latency_spread": 1.0, "jitter": 0.5})
    tables["topology"]["least"] = 14
    outcome = simulate(prepare(from_mapping(tables)), told=told, made=made)
    assert sum(changes) > 3 * 14 * 3  # more than making and ending the first links
    mean = torch.tensor(rows).div(sum(rows)) @ torch.stack(firsts)
    torch.testing.assert_close(outcome.params, mean, rtol=0, atol=1e-5)
    assert torch.stack(list(outcome.own.values())).std(0).mean() < 0.3


@pytest.mark.parametrize("name", OPENING)
def test_a_course_learns_although_its_first_nodes_are_replaced_and_the_network_splits(name):
    events = []
    tables = course(name, 8, 20, availability={"replaced": 0.5, "split": 0.2})
    outcome = p2pfl.simulate(tables, told=lambda seconds, seat, event: events.append((seat, event)))
    assert [each.round for each in outcome.rounds] == list(range(1, 21))
    assert {seat for seat, event in events if isinstance(event, Departed)} == {0, 1, 2, 3}
    assert set(outcome.own) == set(range(4, 12))
    assert min(event.round for seat, event in events if seat == 11 and isinstance(event, RoundStarted)) > 10
    assert outcome.rounds[-1].metrics["accuracy_min"] > 0.85


def test_a_quiet_course_has_no_trouble_and_is_the_same_each_time():
    troubles = []

    def told(seconds, seat, event):
        if isinstance(event, Trouble):
            troubles.append(event)

    first, second = (p2pfl.simulate(course("dpsgd", 10, 6), told=told) for _ in range(2))
    assert first.trace == second.trace
    assert not troubles


def test_the_reported_gap_is_that_of_the_graph():
    """Three nodes are a full graph. Twenty of degree 3 mix far more slowly."""
    runs = (p2pfl.simulate(course("dpsgd", n, 17, course={"weights": "equal"})) for n in (3, 20))
    full, sparse = (each.rounds[-1].metrics["spectral_gap"] for each in runs)
    assert full == pytest.approx(1)
    assert 0.05 < sparse < 0.4


@pytest.mark.parametrize("graph", [nx.cycle_graph(8), nx.hypercube_graph(4), nx.random_regular_graph(6, 100, seed=1)])
def test_the_probe_estimates_the_gap_of_the_weights(graph):
    graph = nx.convert_node_labels_to_integers(graph)
    weight, probes = 1 / (1 + graph.degree[0]), [GapProbe(seat) for seat in graph]
    for round in range(16):
        sent = [probe.numbers(round) for probe in probes]
        for seat, probe in enumerate(probes):
            probe.mix(dict.fromkeys(graph[seat], weight), {other: sent[other] for other in graph[seat]})
    exact = 1 - sorted(np.abs(1 - weight * nx.laplacian_spectrum(graph)))[-2]
    assert exact - 0.01 < np.mean([probe.gap for probe in probes]) < exact + 0.06


def test_noise_for_each_node_and_robust_rules_work_in_an_open_course():
    noised = course("dpsgd", 5, 4, privacy={"mode": "ldp", "epsilon": 8.0}, availability={"replaced": 0.2})
    assert len(p2pfl.simulate(noised).rounds) == 4
    attack = {"name": "sign-flip", "seats": [3], "strength": 10.0}
    plain, robust = (
        p2pfl.simulate(course("dpsgd", 8, 10, 5, course=rule, attack=attack)).rounds[-1].metrics["accuracy"]
        for rule in ({}, {"robust": {"rule": "median", "byzantine": 1}})
    )
    assert plain < 0.5 < 0.85 < robust


def test_other_algorithms_without_a_server_are_refused():
    traits = {name: ALGORITHMS[name].traits for name in CATALOGUE if name != "flower"}
    others = [name for name, each in traits.items() if each is not None and not each.server and name not in OPENING]
    assert len(others) > 10
    for name in others:
        with pytest.raises(ConfigError, match=r"topology\.open"):
            prepare(from_mapping({"course": {"name": name}, "topology": {"open": True}}))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("tables", "field"),
    [
        (course("dpsgd", 4, 2, course={"signed": True}), "course.signed"),
        (course("dpsgd", 4, 2, course={"privacy": "secagg-hood"}), "course.privacy"),
        (course("dpsgd", 4, 2, course={"robust": {"rule": "median", "byzantine": 3}}), "topology.degree"),
        (course("gossip-diloco", 4, 2, course={"fragments": 2}), "topology.open"),
        ({"course": {"name": "dpsgd"}, "availability": {"split": 0.1}}, "topology.open"),
        ({"course": {"name": "dpsgd"}, "topology": {"degree": 4}}, "topology.degree"),
        ({"course": {"name": "dpsgd"}, "topology": {"open": True, "family": "ring"}}, "topology.family"),
    ],
)
def test_settings_that_need_a_closed_or_an_open_course_are_named(tables, field):
    with pytest.raises(ConfigError, match=field):
        prepare(from_mapping(tables))
