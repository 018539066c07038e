"""By default, gossip among unequal sites aims at the fit of the pooled rows."""

import logging
from dataclasses import dataclass

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import to_mapping
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.arguments import config_from
from p2pfl.course.stored_rows import store_rows, stored_rows
from p2pfl.data.row_history import UsedRows
from p2pfl.errors import ConfigError, ImpossibleValue
from p2pfl.formats.door import upgraded
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.gossip.assemble import gossip_algorithm
from p2pfl.rounds.gossip.row_counts import RowCount, RowCounts
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt
from p2pfl.rounds.payload import Payload
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites, course, patients
from tests.sweeps import full

pytestmark = pytest.mark.slow
SIZES = (300, 20, 10, 100, 10, 20)
SLOPES = (1.0, -1.0, -1.0, 0.5, -1.0, -1.0)
POOLED = sum(size * slope for size, slope in zip(SIZES, SLOPES, strict=True)) / sum(SIZES)  # 0.63; unweighted -0.42
BY_ROWS = {"course.weights": "examples"}


def rows(count, slope):
    x = torch.tensor([1.0, -1.0]).repeat(count // 2).view(-1, 1)
    return x, slope * x


def line():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def arguments(settings, sizes=SIZES, rounds=30):
    data = {seat: (*rows(size, SLOPES[seat]), *rows(4, SLOPES[seat])) for seat, size in enumerate(sizes)}
    usual = {"data.task": "regression", "data.standardise": False, "partition.scheme": "own", "topology.n": 6}
    usual |= {"train.batch_size": 300, "train.lr": 0.1, "course.evaluate": "none"}
    return {"model": line(), "data": data, "rounds": rounds, "settings": usual | settings}


def trained(name, settings, **more):
    return p2pfl.simulate(algorithm=name, **arguments(settings, **more))


def slopes(outcome):
    return [outcome.module(seat=seat).weight.item() for seat in range(6)]


@pytest.mark.smoke
def test_on_a_full_graph_every_node_has_the_model_of_a_server():
    served = trained("fedavg", {"course.server_trains": True}, rounds=3).params.item()
    assert slopes(trained("dpsgd", {"topology.family": "full"}, rounds=3)) == pytest.approx([served] * 6, abs=1e-6)


@pytest.mark.parametrize("privacy", ["plain", "secagg-hood"])
def test_by_default_a_full_graph_takes_the_mean_of_the_sites_by_their_rows(privacy):
    expected = 0.0
    for _ in range(3):
        stepped = [expected - 0.1 * 2 * (expected - slope) for slope in SLOPES]
        expected = sum(size * each for size, each in zip(SIZES, stepped, strict=True)) / sum(SIZES)
    outcome = trained("dpsgd", {"topology.family": "full", "course.privacy": privacy}, rounds=3)
    assert slopes(outcome) == pytest.approx([expected] * 6, abs=1e-6)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("dpsgd", {}),
        ("dpsgd", {"topology.family": "random-matching"}),
        ("dpsgd", {"topology.family": "star", "course.signed": True}),
        ("dpsgd", {"topology.open": True, "topology.least": 6}),
        ("choco", {}),
        ("deepsqueeze", {}),
        ("powergossip", {}),
        ("plexus", {"course.sample": 6}),
        ("teleportation", {"course.sample": 6, "course.degree": 6}),
    ],
)
def test_the_weighted_mean_of_all_models_descends_on_the_pooled_rows(name, settings):
    """All losses have the same curvature, so that mean is where gradient descent is, however the nodes differ."""
    expected = POOLED * (1 - 0.8**6)
    assert trained(name, settings, rounds=6).params.item() == pytest.approx(expected, abs=1e-5)
    agreed = slopes(trained(name, settings | {"course.finish": "agree"}, rounds=6))
    assert agreed == pytest.approx([expected] * 6, abs=1e-5)


@pytest.mark.parametrize("name", ["d2", "gradtrack", full("led")])
def test_every_node_of_an_exact_method_reaches_the_pooled_fit(name):
    assert slopes(trained(name, {"topology.family": "star"}, rounds=50)) == pytest.approx([POOLED] * 6, abs=0.01)


@pytest.mark.parametrize("name", ["adpsgd", full("swift"), "epidemic", "gossip-diloco"])
def test_other_methods_come_near_the_pooled_fit(name):
    assert trained(name, {}).params.item() == pytest.approx(POOLED, abs=0.25)


def test_sites_of_one_size_keep_their_weights():
    weighted, plain = (trained("dpsgd", {"course.weights": each}, sizes=[20] * 6) for each in ("auto", "equal"))
    assert slopes(weighted) == slopes(plain)


def test_a_ring_goes_on_without_a_site_that_never_tells_its_rows(tmp_path):
    trace = tmp_path / "away.csv"
    trace.write_text("seat,seconds,online\n4,0,0\n4,200,1\n")
    outcome = trained("dpsgd", {"availability.trace": str(trace)})
    assert all(-1 <= slope <= 1 for slope in slopes(outcome))
    assert outcome.params.item() == pytest.approx(POOLED, abs=0.05)


async def test_a_host_keeps_both_the_count_and_the_hashes_of_its_own_rows(tmp_path):
    gossip = {"course": {"name": "dpsgd", "weights": "examples"}, "data": {"prepare": "alone"}}
    sites = Sites(tmp_path, course(patients(tmp_path / "own.csv", 60), **gossip))
    for rows in (48, 7):  # at first its training rows, and after a restart those that its last training counted
        async with sites.node("hub") as node:
            host = await sites.enrol(node)
            counts = RowCounts(host.setup.context(0, Inline(), journal=host.kept.journal), list, in_step=True)
            assert counts.rows == rows
            await counts.count(node, 7)
            upgraded(host.kept.folder.path).save()
            assert len(stored_rows(host.kept.folder.path).keys) == 60


async def test_a_count_is_read_under_its_released_name(tmp_path):
    journal = Journal(Folder(tmp_path), "run")
    await journal.keep("rows", {"rows": 7})
    upgraded(tmp_path).save()
    assert not len(stored_rows(tmp_path).keys)
    context = prepare(course(course={"name": "dpsgd"})).context(0, Inline(), journal=journal)
    assert RowCounts(context, list, in_step=True).rows == 7


async def test_the_hashes_of_a_small_table_are_not_taken_for_a_count(tmp_path):
    journal = Journal(Folder(tmp_path), "run")
    await store_rows(journal, UsedRows.empty())
    upgraded(tmp_path).save()
    assert journal.names() == ["rows"]


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("dpsgd", {"course.robust.rule": "median", "topology.family": "full"}),
        ("dpsgd", {"course.privacy": "secagg-hood", "topology.family": "bipartite"}),
        ("dpsgd", {"privacy.mode": "ldp", "privacy.noise_multiplier": 1.0, "privacy.unit": "node"}),
        ("dpsgd", {"topology.family": "exponential"}),
        ("d2", {"course.lazy": False, "topology.family": "full"}),
        ("gossip-diloco", {"course.fragments": 2}),
        *((name, {}) for name in ("relaysgd", "pushsum", "gossip-learning", "pens")),
    ],
)
def test_a_course_that_cannot_weigh_by_rows_says_so(name, settings):
    with pytest.raises(ConfigError, match=r"course\.weights"):
        trained(name, BY_ROWS | settings)
    config = config_from(None, name, None, settings | {"topology.n": 6})
    assert to_mapping(config)["course"]["weights"] == "equal"
    assert Reveals.ROW_COUNTS in barred(Policy(), Terms(to_mapping(config)))


def test_an_option_may_still_rule_out_the_weights_of_a_loaded_course():
    loaded = p2pfl.from_mapping({"course": {"name": "dpsgd"}, "topology": {"family": "full"}})
    assert prepare(loaded).config.course.weights == "examples"
    assert prepare(config_from(loaded, None, None, {"course.robust.rule": "median"})).config.course.weights == "equal"


def test_a_strategy_of_a_user_that_does_not_average_is_told_to_count_sites_equally():
    class Summing(Adapt):
        averages = False

    @dataclass(frozen=True)
    class Settings(MixingSettings):
        name: str = "mine"

    def steps(context):
        return Summing(Payload(context.learner.model, count=1))

    mine = gossip_algorithm("mine", Settings, steps)
    with pytest.raises(ConfigError, match=r"course\.weights to 'equal'"):
        trained(mine, {})


@pytest.mark.parametrize(("count", "around"), [(0, 1.0), (5, -1.0), (5, float("nan")), (1 << 60, 1.0)])
def test_an_impossible_count_is_refused(count, around):
    with pytest.raises(ImpossibleValue):
        RowCount(count, around)


@pytest.mark.parametrize(("weights", "is_barred"), [("equal", True), ("examples", False), ("auto", False)])
def test_a_host_tells_its_rows_only_if_the_terms_say_so(weights, is_barred):
    config = p2pfl.from_mapping({"course": {"name": "dpsgd", "weights": weights}})
    assert (Reveals.ROW_COUNTS in barred(Policy(), Terms(to_mapping(config)))) is is_barred


@pytest.mark.parametrize(
    ("name", "settings", "sizes", "noted"),
    [
        ("dpsgd", {"course.weights": "equal"}, SIZES, True),
        ("pushsum", {}, SIZES, True),
        ("dpsgd", {}, SIZES, False),
        ("pushsum", {}, (20, 30, 20, 40, 20, 30), False),
        ("fedavg", {"course.server_trains": True}, SIZES, False),
        ("fedavg", {"course.server_trains": True, "course.weights": "equal"}, SIZES, False),
    ],
)
def test_a_note_names_the_objective_where_sizes_differ_much(name, settings, sizes, noted, caplog):
    with caplog.at_level(logging.WARNING, "p2pfl"):
        p2pfl.simulate(algorithm=name, **arguments(settings, sizes, rounds=1))
    assert ("10 to 300 rows" in caplog.text) == noted


def test_a_sweep_gives_gossip_the_objective_of_the_server(caplog):
    with caplog.at_level(logging.WARNING, "p2pfl"):
        found = p2pfl.sweep(algorithms=["fedavg", "dpsgd", "pushsum"], seeds=[0], **arguments({}, rounds=6)).outcomes
    assert found["dpsgd"][0].params.item() == pytest.approx(found["fedavg"][0].params.item(), abs=1e-5)
    assert "pushsum does not weigh them by their rows" in caplog.text
