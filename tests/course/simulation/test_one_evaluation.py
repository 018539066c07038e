"""The metrics of a course are those that plain torch measures for the delivered models, on all sites' test rows."""

from dataclasses import replace

import pytest
import torch
from matplotlib.figure import Figure
from torch import nn

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.arguments import config_from
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.data.partition import partition, partition_test
from p2pfl.data.specs import PartitionSpec
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round, seconds_to_accuracy

pytestmark = pytest.mark.slow
UNSEEN = 1  # the one of four sites that seed 0 draws


def sites(seats):
    """Sites of unequal sizes. Only the labels of the first can be predicted."""
    draw = torch.Generator().manual_seed(0)

    def rows(count, seat):
        x, y = torch.randn(count, 12, generator=draw), torch.randint(2, (count,), generator=draw)
        x[:, 0] = (2 * y - 1) * 3.0 * (seat == seats[0])
        return x, y

    return {seat: (*rows(16 + 8 * seat, seat), *rows(20 + 30 * seat, seat)) for seat in seats}


def run(algorithm, data, rounds=2, n=4, **course):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 2))
    settings = {"topology.n": n, "partition.scheme": "own", "train.epochs": 4, "train.lr": 0.3}
    settings |= {f"course.{name}": value for name, value in course.items()}
    return p2pfl.simulate(model=model, data=data, algorithm=algorithm, rounds=rounds, settings=settings)


@torch.no_grad()
def loss_of(module_at, data):
    outputs = torch.cat([module_at(seat)(x) for seat, (_, _, x, _) in data.items()])
    return nn.functional.cross_entropy(outputs, torch.cat([y for *_, y in data.values()])).item()


@pytest.mark.parametrize(
    ("algorithm", "seats", "course"),
    [
        ("ditto", (1, 2, 3), {}),
        ("fedavg", (0, 1, 2, 3), {"server_trains": True, "evaluate": "both"}),
        ("dpsgd", (0, 1, 2, 3), {"evaluate": "both", "finish": "agree"}),
        ("plexus", (0, 1, 2, 3), {"evaluate": "both", "sample": 2}),
    ],
)
def test_the_test_rows_of_all_sites_count_by_their_number(algorithm, seats, course):
    data = sites(seats)
    outcome = run(algorithm, data, **course)
    told = outcome.rounds[-1].metrics
    assert told["loss"] == pytest.approx(loss_of(lambda seat: outcome.module(), data), rel=1e-4)
    assert told["client_loss"] == pytest.approx(loss_of(lambda seat: outcome.module(seat=seat), data), rel=1e-4)


@pytest.mark.parametrize("course", [{}, {"private": ["2.*"]}], ids=str)
def test_gossip_and_a_server_report_the_same_unseen_sites_apart(course):
    for algorithm, seats in (("dpsgd", range(4)), ("fedper" if course else "fedavg", range(1, 5))):
        data = dict(zip(seats, sites(range(4)).values(), strict=True))
        outcome = run(algorithm, data, n=seats.stop, evaluate="clients", unseen=0.25, **course)
        told, unseen = outcome.rounds[-1].metrics, {seats[UNSEEN]: data.pop(seats[UNSEEN])}
        assert told["unseen_loss"] == pytest.approx(loss_of(outcome.module, unseen), rel=1e-4)
        assert told["client_loss"] == pytest.approx(loss_of(outcome.module, data), rel=1e-4)


def test_an_unseen_node_does_not_change_the_models_of_the_others():
    data = sites(range(4))
    before = run("dpsgd", data, evaluate="clients", unseen=0.25).params
    x, y, *tests = data[UNSEEN]
    assert torch.equal(
        run("dpsgd", data | {UNSEEN: (x, 1 - y, *tests)}, evaluate="clients", unseen=0.25).params, before
    )


def test_a_common_model_that_nobody_gets_has_no_metrics():
    told = run("local", sites((1, 2, 3)), rounds=1, evaluate="both").rounds[-1].metrics
    assert "client_loss" in told and "loss" not in told


def test_a_server_with_test_rows_keeps_them():
    data = sites((0, 1, 2, 3))
    outcome = run("fedavg", data)
    own = loss_of(lambda seat: outcome.module(), {0: data[0]})
    assert outcome.rounds[-1].metrics["loss"] == pytest.approx(own, rel=1e-4)


@pytest.mark.parametrize(
    ("algorithm", "course"),
    [
        ("ditto", {}),
        ("local", {}),
        ("fedper", {"private": ["2.*"], "privacy": "secagg"}),
        ("ditto", {"coordinator": "elect", "server_trains": True}),
    ],
)
def test_clients_end_with_the_personal_models_of_the_best_round(algorithm, course):
    data = sites(range(0 if course.get("server_trains") else 1, 4))
    outcome = run(algorithm, data, rounds=5, keep="best", best_by="client_loss", **course)
    losses = [done.metrics["client_loss"] for done in outcome.rounds]
    assert min(losses) < losses[-1] - 0.01, "they overfit"
    assert loss_of(lambda seat: outcome.module(seat=seat), data) == pytest.approx(min(losses), rel=1e-4)


def test_personal_models_decide_when_a_course_ends_and_what_a_plot_shows():
    data = sites((1, 2, 3))
    whole = run("ditto", data, rounds=4)
    assert whole.plot(axes=Figure().subplots()).get_ylabel() == "client_accuracy"
    first = whole.rounds[0].metrics
    assert first["accuracy"] != first["client_accuracy"]
    stopped = run("ditto", data, rounds=4, target_accuracy=first["client_accuracy"])
    assert f"{first['client_accuracy']:.4f} has" in stopped.reason


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "metric"),
    [
        ({"name": "fedavg", "evaluate": "both"}, "accuracy"),
        ({"name": "fedavg", "evaluate": "both", "finetune_epochs": 1}, "client_accuracy"),
        ({"name": "ditto"}, "client_accuracy"),
        ({"name": "ditto", "best_by": "accuracy"}, "accuracy"),
        ({"name": "ditto", "evaluate": "server"}, "accuracy"),
        ({"name": "dpsgd", "personal": "ditto"}, "client_accuracy"),
        ({"name": "pens"}, "client_accuracy"),
    ],
)
def test_the_goal_is_about_the_models_that_sites_end_with(course, metric):
    metrics = {"accuracy": 0.55, "client_accuracy": 0.85}
    goal = from_mapping({"course": course}).shape.goal
    assert goal.name_in(metrics) == metric
    assert ("0.8" in seconds_to_accuracy([Round(1, 1.0, 0, 1, metrics)], goal=goal)) == (metric != "accuracy")


def test_a_round_without_the_clients_metrics_is_not_judged_by_the_common_model():
    assert Goal(of_clients=True).merit({"accuracy": 0.9}) is None


@pytest.mark.parametrize(
    "settings", [{"partition.scheme": "iid"}, {"partition.scheme": "bootstrap"}, {"topology.n": 500}], ids=str
)
def test_no_client_evaluates_on_training_rows(settings):
    setup = prepare(config_from(None, "ditto", None, {"data.source": "digits", **settings}))
    tests = set(setup.dataset.test_indices.tolist())
    measured = [setup.learner(seat, Inline()).measured.indices.tolist() for seat in setup.shards]
    assert any(measured) and all(tests.issuperset(rows) for rows in measured)


def test_a_client_without_test_rows_does_not_spoil_a_masked_sum_of_metrics():
    x, y, test_x, test_y = sites((3,))[3]
    settings = {"topology.n": 4, "course.evaluate": "both", "course.privacy": "secagg"}
    outcome = p2pfl.simulate(model=nn.Linear(12, 2), data=(x, y, test_x[:2], test_y[:2]), rounds=1, settings=settings)
    told = outcome.rounds[-1].metrics
    assert told["client_loss"] == pytest.approx(told["loss"], rel=1e-4)


def test_clients_get_test_rows_by_class_if_none_has_their_id():
    dataset = prepare(config_from(None, "fedavg", None, {"data.source": "digits"})).dataset
    groups = torch.arange(len(dataset.y)) % 2
    groups[dataset.test_indices] = 2
    dataset, spec = replace(dataset, groups=groups, group_names=("a", "b", "c")), PartitionSpec("natural")
    tests = partition_test(dataset, spec, partition(dataset, spec, 2, 0), 0)
    assert sum(map(len, tests)) == len(dataset.test_indices)


@pytest.mark.smoke
def test_the_best_personal_model_survives_a_checkpoint():
    tables = {
        "course": {"name": "local", "rounds": 3, "keep": "best", "best_by": "client_loss", "best_is": "highest"},
        "topology": {"n": 3},
        "model": {"name": "logistic"},
    }
    first = simulate(prepare(from_mapping({**tables, "course": {**tables["course"], "rounds": 1}})))
    paused = simulate(prepare(from_mapping(tables)), start=Checkpoint(RunTotals(every=1)))
    assert all(torch.equal(paused.own[seat], first.own[seat]) for seat in (1, 2))
