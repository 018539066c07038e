"""Seats with data and models of their own, by the tables [nodes.SEATS.data] and [nodes.SEATS.model]."""

import csv
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.cli.evaluate import evaluate_command
from p2pfl.cli.predict import predict_command
from p2pfl.cli.preview import data_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import Config, course_hash, course_text, from_mapping, to_mapping
from p2pfl.course.hosting.course_text import draft_of
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.permission import NO_FILE, host_part, reaches
from p2pfl.course.references import NeedsPermission
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.rounds.gossip.catch_up import Pull
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import Sites, patients, played
from tests.sweeps import full

pytestmark = pytest.mark.slow
NET = """
from torch import nn

class Net(nn.Module):
    def __init__(self, input_shape, outputs, width=4):
        super().__init__()
        self.head = nn.Linear(width, outputs)  # first, so that its size changes the draws of the encoder
        self.encoder = nn.Linear(input_shape[0], width)

    def forward(self, x):
        return self.head(self.encoder(x).relu())
"""
CODE = ("./net.py:Net",)


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(NET)
    patients(Path("ill.csv"))
    patients(Path("cost.csv"), diagnosis=[str(row / 64) for row in range(60)])
    patients(Path("kinds.csv"), diagnosis=["abc"[row % 3] for row in range(60)])


def tasks(name: str = "fedper", **tables: dict[str, Any]) -> Config[Any]:
    """Four seats: two classes in general, numbers in seat 2, and three classes in seat 3."""
    usual: dict[str, Any] = {
        "course": {"name": name, "rounds": 2, "private": ["head.*"]},
        "topology": {"n": 4},
        "data": {"source": "ill.csv", "label": "diagnosis"},
        "model": {"name": CODE[0]},
        "metrics": {"own": ["auc", "mae"]},
        "nodes": {"2": {"data": {"source": "cost.csv", "task": "regression"}}, "3": {"data": {"source": "kinds.csv"}}},
    }
    return from_mapping({table: usual.get(table, {}) | tables.get(table, {}) for table in usual | tables})


def test_a_round_averages_the_encoders_and_leaves_the_heads() -> None:
    setup = prepare(tasks(course={"rounds": 1}))
    learners = [setup.learner(seat, Inline()) for seat in (1, 2, 3)]
    fits = [run_virtual(each.fit(each.model.initial, 0)) for each in learners]
    heads = [5 * outputs for outputs in (2, 1, 3)]
    total = sum(each.num_examples for each in fits)
    mean = sum(each.params[head:] * each.num_examples / total for each, head in zip(fits, heads, strict=True))
    outcome = simulate(setup)
    for seat, fit, head in zip((1, 2, 3), fits, heads, strict=True):
        torch.testing.assert_close(outcome.own[seat][head:], mean)
        torch.testing.assert_close(outcome.own[seat][:head], fit.params[:head])


def test_shared_tensors_start_from_the_same_bytes() -> None:
    setup = prepare(tasks("dpsgd"))
    firsts = [setup.at(seat).model.initial for seat in range(4)]
    assert [len(each) for each in firsts] == [22, 22, 17, 27]
    assert all(each[-12:].equal(firsts[0][-12:]) for each in firsts)


@pytest.mark.parametrize("name", ["fedper", "dpsgd"])
def test_metrics_are_never_averaged_over_tasks(name: str) -> None:
    setup = prepare(tasks(name))
    outcome = simulate(setup)
    metrics = outcome.rounds[-1].metrics
    assert {"client_auc", "client_mae@2", "client_accuracy@3"} <= metrics.keys()
    assert not {"client_mae", "client_rmse", "client_accuracy@2"} & metrics.keys()
    assert ("train_loss" in metrics) == ("train_loss@2" in metrics)


def test_the_general_metrics_are_those_of_the_general_task() -> None:
    setup = prepare(tasks())
    outcome = simulate(setup)
    for seat, suffix in ((1, ""), (2, "@2"), (3, "@3")):
        learner = setup.learner(seat, Inline())
        alone = run_virtual(learner.figures(outcome.own[seat], learner.measured))
        assert outcome.rounds[-1].metrics[f"client_loss{suffix}"] == pytest.approx(alone["loss"])


def test_secure_sums_give_the_same_encoder() -> None:
    course = {"rounds": 1, "evaluate": "none"}
    plain, hidden = (simulate(prepare(tasks(course=course | {"privacy": each}))) for each in ("plain", "secagg"))
    torch.testing.assert_close(hidden.own[2], plain.own[2], atol=1e-3, rtol=0)
    assert not plain.own[2].equal(prepare(tasks()).at(2).model.initial)


def test_a_late_peer_gets_only_the_shared_part() -> None:
    setup = prepare(tasks("dpsgd"))
    giver, taker = setup.learner(3, Inline()), setup.learner(2, Inline())
    sent = Pull(0).answer(giver, 9, torch.arange(27.0), over=False).params
    assert sent is not None
    assert taker.vector(sent).tolist() == [*taker.model.initial[:5].tolist(), *range(15, 27)]


@pytest.mark.parametrize(("name", "scheme"), [full("fedper", "iid"), ("dpsgd", "own"), ("fedper", "own")])
def test_hosts_end_with_the_models_of_the_simulation(tmp_path: Path, name: str, scheme: str) -> None:
    topology = {"n": 4, "family": "star"}
    source = "ill.csv" if scheme == "iid" else "ill{seat}.csv"
    for seat in (0, 1):
        patients(Path(f"ill{seat}.csv"))
    config = tasks(name, partition={"scheme": scheme}, topology=topology, data={"source": source})
    outcome = simulate(prepare(config))
    files = {1: source.replace("{seat}", "1"), 2: "cost.csv", 3: "kinds.csv"}
    models = run_virtual(played(Sites(tmp_path, config), files, code=CODE))
    assert all(models[seat].equal(outcome.own[seat]) for seat in files)


@pytest.mark.parametrize(
    ("data", "options", "error", "named"),
    [
        ("", {}, ConfigError, "--data"),
        ("cost.csv", {"columns": ("age", "pressure")}, PolicyError, "diagnosis"),
    ],
)
async def test_a_host_reads_only_what_it_names_and_allows(
    tmp_path: Path, data: str, options: dict[str, Any], error: type[Exception], named: str
) -> None:
    sites = Sites(tmp_path, tasks())
    async with sites.node("hub") as hub, sites.node("b") as node:
        await sites.found(hub)
        with pytest.raises(error, match=named):
            await sites.enrol(node, data, seat=2, code=CODE, **options)


@pytest.mark.smoke
def test_files_of_a_table_stay_on_their_host() -> None:
    config = tasks()
    assert "cost.csv" not in draft_of(config, "hub", "run").text
    for given, source in (("mine.csv", "mine.csv"), ("", NO_FILE)):
        own = host_part(config, None, given, CODE)
        assert {own.data.source, *(node.data["source"] for node in own.nodes.values())} == {source}
        assert course_hash(own) == course_hash(config)


@pytest.mark.parametrize(
    ("table", "field"),
    [
        ({"model": {"name": "./other.py:Net"}}, "nodes.2.model.name"),
        ({"model": {"loss": "./other.py:loss"}}, "nodes.2.model.loss"),
        ({"model": {"parameters": {"weights": "/tmp/weights"}}}, "nodes.2.model.parameters.weights"),
        ({"model": {"name": "text-classifier"}}, "nodes.2.model.parameters.pretrained"),
        ({"data": {"tokenizer": "somebody/model", "text": "words"}}, "nodes.2.data.tokenizer"),
    ],
)
def test_code_and_files_in_a_table_need_permission(table: dict[str, Any], field: str) -> None:
    config = from_mapping({"course": {"name": "local"}, "nodes": {"2": table}})
    (reach,) = reaches(config)
    assert reach.field == field
    with pytest.raises(NeedsPermission):
        host_part(config, None, "", ())
    host_part(config, None, "", (reach.value,))


def test_tables_count_for_the_hash_and_the_terms() -> None:
    config = tasks()
    assert course_hash(config) != course_hash(tasks(nodes={"3": {"data": {"source": "kinds.csv", "label": "age"}}}))
    assert terms_of(config).inequality
    assert terms_of(config).data_of(2).task == "regression"
    only_train = from_mapping({"course": {"name": "fedavg"}, "nodes": {"1": {"train": {"lr": 0.5}}}})
    assert to_mapping(only_train)["nodes"] == {"1": {"train": {"lr": 0.5}}}


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ({"course": {"private": ["encoder.*"]}}, r"nodes\.2.*head\.weight"),
        ({"course": {"private": ["head.*", "haed.*"]}}, "haed"),
        ({"nodes": {"1": {"model": {"parameters": {"width": 5}}}}}, r"nodes\.1.*encoder\.weight"),
        ({"nodes": {"1": {"model": {"start": "runs/a"}}}}, r"nodes\.1.*model\.start"),
        ({"nodes": {"1": {"data": {"lable": "age"}}}}, r"nodes\.1.*lable"),
        ({"nodes": {"1": {"data": {"label": "diagnosis"}}}}, r"\[data\]"),
        ({"metrics": {"own": ["perplexity"]}}, "perplexity"),
        ({"metrics": {"pooled": True}}, r"metrics\.pooled"),
        ({"compress": {"up": {"values": "int8"}}}, "compress"),
    ],
)
def test_mistakes_name_their_field(tables: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        prepare(tasks(**tables))


def test_an_algorithm_without_private_tensors_takes_other_data_of_the_same_shape() -> None:
    config = from_mapping(
        {"course": {"name": "fedavg", "rounds": 1}, "data": {"source": "ill.csv", "label": "diagnosis"}}
    )
    patients(Path("more.csv"), rows=200)
    setup = prepare(replace(config, nodes=tasks(nodes={"2": {"data": {"source": "more.csv"}}, "3": {}}).nodes))
    assert len(setup.shards[2]) > 100
    assert simulate(setup).rounds[-1].participants == 8
    with pytest.raises(ConfigError, match="fedper"):
        prepare(replace(config, nodes=tasks().nodes))
    patients(Path("more.csv"), diagnosis=["cat", "dog"] * 30)
    with pytest.raises(ConfigError, match=r"data\.labels"):
        prepare(setup.config)


@pytest.mark.parametrize("name", ["fedper", "dpsgd"])
def test_the_model_of_each_seat_is_stored_and_opens(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("tasks.toml").write_text(course_text(tasks(name)))
    assert simulate_command(["tasks.toml", "--run", "one"]) == 0
    assert "@2" in capsys.readouterr().out
    for arguments in ([], ["--data", "cost.csv"]):
        evaluate_command(["runs/one", "--seat", "2", "--json", *arguments])
        assert json.loads(capsys.readouterr().out)["metrics"].keys() == {"loss", "rmse", "mae"}
    predict_command(["runs/one", "kinds.csv", "--seat", "3", "--to", "found.csv"])
    assert {row["predicted"] for row in csv.DictReader(Path("found.csv").read_text().splitlines())} <= set("abc")
    with pytest.raises(ConfigError, match="--seat"):
        evaluate_command(["runs/one"])


@pytest.mark.smoke
def test_the_preview_shows_each_data_set(capsys: pytest.CaptureFixture[str]) -> None:
    Path("tasks.toml").write_text(course_text(tasks()))
    assert data_command(["show", "tasks.toml"]) == 0
    shown = capsys.readouterr().out
    assert [shown.count(f"<Dataset {name}") for name in ("ill", "cost", "kinds")] == [1, 1, 1]
