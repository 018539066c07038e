"""The engine of gossip under a script: what it waits for, how it weighs, and what it calls final."""

import asyncio
import math
import time
from typing import NamedTuple

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ImpossibleValue
from p2pfl.node.waits.pace import hang_up
from p2pfl.rounds.finish.agreeing import MeanOfModels
from p2pfl.rounds.gossip.outbox import RoundOutbox
from p2pfl.rounds.gossip.round_weights import ModelWeight, RoundWeight
from p2pfl.rounds.gossip.row_counts import SiteWeight
from p2pfl.rounds.gossip.synchronous import Mixer, Model
from p2pfl.script.course_backend.hooks import NodeHooks
from p2pfl.script.stored.group_model import stored_model
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
RING = {"topology.family": "ring", "unmasked": True}
MASKED = {"topology.family": "full", "course.weights": "equal"}  # so no pooled call keeps the sites in step


class Mean(NamedTuple):
    seats: set[int]
    marks: np.ndarray


@pytest.fixture
def means(monkeypatch):
    """The means that the nodes have noted, by round and seat."""
    found = {}
    note_mean = NodeHooks.note_mean

    async def noting(hooks, mean):
        found[mean.round, hooks._meeting.seat] = Mean(set(mean.seats), mean.params.numpy().copy())
        await note_mean(hooks, mean)

    monkeypatch.setattr(NodeHooks, "note_mean", noting)
    return found


def be_patient(monkeypatch, seconds):
    monkeypatch.setattr(NodeHooks, "patience", seconds)


def run(settings, weights, before=lambda *_: None, after=lambda *_: None, caught=(), **more):
    """`weights` has a row for each round. In round r, site i adds 1 to the entry [r, i] of the model."""

    def train():
        marks = np.zeros(np.shape(weights), np.float32)
        with p2pfl.Group(may_be_left_out=not settings.get("unmasked")) as group:
            for round in group.rounds(marks, len(weights)):
                marks[round.number, group.index] += 1
                before(group, round.number)
                round.average(float(weights[round.number][group.index]))
                after(group, round.number)
        return marks

    def function():
        try:
            return train()
        except caught as error:
            return str(error)

    return p2pfl.simulate(function, nodes=len(weights[0]), train_seconds=10, settings=settings, **more)


def check_seats(means, sites):
    assert means
    for (round, _), mean in means.items():
        assert mean.seats == set(np.flatnonzero(mean.marks.reshape(-1, sites)[round] > 1e-5))


def pool(group, round):
    group.sum(1)


@pytest.mark.parametrize("fault", ["lost", "overtaken"])
def test_a_model_is_mixed_although_its_sender_has_ended_the_round(fault, means, monkeypatch):
    tell = RoundOutbox._tell
    held = []

    async def later(peer, message):
        await asyncio.sleep(1)
        if fault == "lost":
            hang_up([peer])
        else:
            await peer.tell(message)

    async def faulty(outbox, peer, delivery):
        message = delivery.unsent[0]
        if isinstance(message, Model) and peer.node.seat == 2 and not held:
            held.append(peer.node.spawn(later(peer, message)))
        else:
            await tell(outbox, peer, delivery)

    monkeypatch.setattr(RoundOutbox, "_tell", faulty)
    outcome = run(RING, np.ones((2, 4)), after=pool)
    assert held and all(len(mean.seats) == 3 for mean in means.values()) and outcome.virtual_seconds < 30


def test_a_sent_model_is_kept_only_until_the_neighbours_are_in_a_later_round(monkeypatch):
    mix = Mixer._mix
    kept = set()

    async def looking(mixer, node, round, *vectors):
        for messages in mixer._script.outbox._kept.values():
            kept.update(round - posted for posted, message in messages if isinstance(message, Model))
        return await mix(mixer, node, round, *vectors)

    monkeypatch.setattr(Mixer, "_mix", looking)
    run(RING, np.ones((2, 3)))
    assert kept == {0}


def test_a_site_that_is_two_rounds_behind_waits_for_no_model_that_is_gone(tmp_path):
    times = {}

    def after(group, round):
        times[round, group.index] = time.monotonic()
        time.sleep(200 * (round == 2 and group.index != 2))

    run(RING | outage(tmp_path, "2,15,0", "2,50,1"), np.ones((4, 4)), after=after)
    assert times[2, 2] < times[2, 1] + 100


@pytest.mark.parametrize("settings", [RING, MASKED], ids=["ring", "masked"])
def test_a_site_that_returns_after_an_early_end_trains_no_more(settings, means, tmp_path):
    def after(group, round):
        if round == 2:
            group.finish()

    settings = settings | {"course.rejoin_seconds": 100} | outage(tmp_path, "2,15,0", "2,70,1")
    outcome = run(settings, np.ones((9, 4)), after=after, caught=p2pfl.RoundsAbandoned)
    raised = [index for index, result in enumerate(outcome.results) if isinstance(result, str)]
    assert raised == ([] if settings.get("unmasked") else [2])  # with masks, no site hands out its model
    assert [round for round, seat in means if seat == 2] == [0] and outcome.virtual_seconds < 100


@pytest.mark.parametrize("settings", [RING, MASKED], ids=["ring", "masked"])
def test_an_early_end_reaches_sites_that_are_in_the_next_round(settings):
    def after(group, round):
        if group.index == 0:
            time.sleep(50)
            group.finish()

    outcome = run(settings, [[1, 1, 1, 1], [9, 1, 0, 5], [1, 1, 1, 1]], after=after)
    np.testing.assert_allclose(np.array(outcome.results)[:, 0], 0.25, atol=1e-5)
    assert outcome.virtual_seconds < 65


WEIGHTS = {
    "fractions": [1e-12, 2.5e-12, 4e-12, 1.5e-12],
    "tokens": [4e15, 8e15, 6e15, 1e15],
    "opposite zeros": [0, 1, 2, 0, 3, 4],
    "zeros in a row": [0, 0, 1, 3, 0, 0],
}


@pytest.mark.parametrize("name", WEIGHTS)
def test_each_round_is_in_the_final_model_with_the_exact_weights(name, means):
    weights = np.array([WEIGHTS[name]] * 2)
    for final in run(RING, weights).results:
        np.testing.assert_allclose(final, weights / weights[0].sum(), atol=1e-6)
    check_seats(means, len(weights[0]))
    assert all(len(mean.seats) > 1 for mean in means.values())
    if name == "opposite zeros":
        assert means[0, 2].marks[4] == pytest.approx(1 / 3 * 3 / 5)


def test_on_a_full_graph_changing_weights_give_the_means_of_a_server(means):
    weights = np.array([[1, 2, 3, 4, 5], [1e9, 0.5, 2e9, 0, 1], [0, 0, 1, 0, 3]])
    run({**RING, "topology.family": "full"}, weights)
    for seat in range(5):
        np.testing.assert_allclose(means[2, seat].marks, (weights.T / weights.sum(1)).T.ravel(), atol=1e-6)


@pytest.mark.parametrize("name", ["adpsgd", "epidemic", "swift", "choco"])
def test_other_algorithms_name_no_site_with_the_weight_0(name, means):
    results = run({"course.name": name, "unmasked": True}, [[0.5, 0, 0.25, 0.25]] * 2).results
    assert np.isfinite(results).all() and any(len(mean.seats) > 1 for mean in means.values())
    assert all(1 not in mean.seats and (seat in mean.seats or seat == 1) for (_, seat), mean in means.items())


@pytest.mark.parametrize("weight", [-1.0, math.nan, math.inf])
def test_an_impossible_weight_is_refused(weight):
    for kind, fields in ((RoundWeight, [0]), (ModelWeight, [0, 1.0]), (SiteWeight, []), (MeanOfModels, [1, None])):
        with pytest.raises(ImpossibleValue):
            kind(*fields, weight)


def test_a_model_that_is_not_finite_is_named_in_no_mean(means, monkeypatch):
    ours = Mixer._ours

    async def spoilt(self, node, round, shared):
        return await ours(self, node, round, shared * (math.nan if node.seat == 2 else 1))

    monkeypatch.setattr(Mixer, "_ours", spoilt)
    run(RING, [[1, 1, 1, 0]])
    assert means[0, 1].seats == {0, 1} and means[0, 3].seats == {0}


@pytest.mark.parametrize("settings", [RING, MASKED], ids=["ring", "masked"])
@pytest.mark.parametrize("fault", ["dead", "slow"])
def test_with_patience_a_site_that_is_back_in_time_misses_nothing(settings, fault, means, monkeypatch, tmp_path):
    def before(group, round):
        time.sleep(2000 * (fault == "slow" and (round, group.index) == (1, 2)))

    be_patient(monkeypatch, math.inf if fault == "dead" else 2100)
    away = outage(tmp_path, "2,15,0", "2,400,1") if fault == "dead" else {}
    outcome = run(settings | away, np.ones((3, 4)), before)
    np.testing.assert_allclose(outcome.results, 0.25, atol=1e-5)
    assert [len(mean.seats) for mean in means.values()] == [3 if settings is RING else 4] * 12


@pytest.mark.parametrize("settings", [RING, MASKED], ids=["ring", "masked"])
def test_a_dead_site_gets_the_patience_once(settings, means, monkeypatch, tmp_path):
    be_patient(monkeypatch, 200)
    outcome = run(settings | outage(tmp_path, "2,15,0"), np.ones((4, 4)))
    check_seats(means, 4)
    assert 215 < outcome.virtual_seconds < 300


@pytest.mark.parametrize("settings", [RING, MASKED], ids=["ring", "masked"])
@pytest.mark.parametrize("patience", [0, 250])
def test_a_frozen_site_is_left_out_unless_it_thaws_within_the_patience(settings, patience, means, monkeypatch):
    note_mean = NodeHooks.note_mean

    async def freezing(hooks, mean):
        node = hooks._meeting.node
        network, loop = node.transport.network, asyncio.get_running_loop()
        if mean.round == 0 and node.seat != 2:
            loop.call_later(5, network.partition, "site-2", f"site-{node.seat}")
            loop.call_later(205, network.heal, "site-2", f"site-{node.seat}")
        await note_mean(hooks, mean)

    monkeypatch.setattr(NodeHooks, "note_mean", freezing)
    be_patient(monkeypatch, patience)
    results = run(settings, np.ones((2, 4)), caught=p2pfl.RoundsAbandoned).results
    assert [isinstance(each, str) for each in results] == [False, False, settings is RING and not patience, False]
    assert (2 in means[1, 1].seats) == bool(patience)


def test_with_patience_a_site_that_restarts_after_its_own_sum_still_adds_to_the_others(means, monkeypatch, tmp_path):
    def before(group, round):
        time.sleep(60 * ((round, group.index) == (0, 0)))

    be_patient(monkeypatch, 500)
    away = outage(tmp_path, "4,15,0", "4,30,1")  # it is no neighbour of the slow site
    run({**MASKED, "topology.family": "torus", **away}, np.ones((2, 9)), before)
    assert [len(mean.seats) for mean in means.values()] == [5] * 18


def test_a_site_that_ends_apart_raises_and_the_run_exports_the_model_of_the_majority(tmp_path):
    settings = RING | outage(tmp_path, "1,15,0", "6,15,0")
    results = run(settings, np.ones((2, 7)), caught=p2pfl.RoundsAbandoned, folder=tmp_path / "run").results
    assert "only 1 of 7" in results[0]
    apart = stored_model(tmp_path / "run" / "site-0" / "state")
    assert "final" not in apart.description and "p2pfl export" in apart.warnings[0]
    [stored] = p2pfl.load_run(tmp_path / "run").values()
    np.testing.assert_array_equal(stored, results[3])
