"""A verdict's count and guessing are those of the rows that were tested, and the last lines say what they show."""

import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.stats import binomtest
from sklearn.metrics import roc_auc_score

from p2pfl import load_run
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.course.verdict import judge
from tests.course.verdict.test_judge import judged, sites

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Simulates a course. Gives its report and what it has printed."""
    monkeypatch.chdir(tmp_path)

    def simulated(course):
        assert main(f"simulate {course} --run one --compare-alone never".split()) == 0
        return json.loads(Path("runs/one/report.json").read_text()), "".join(capsys.readouterr())

    return simulated


@pytest.mark.smoke
def test_the_last_round_of_a_large_model_has_the_rows_of_all_sites(monkeypatch):
    examples = sites(lambda x, seat, rng: (x[:, 0] > seat - 1).astype(int), rows=100)
    monkeypatch.setattr(judge, "_MAX_NUMBERS", 0)
    verdict, setup, _ = judged(examples)
    labels = [label for shard in setup.shards.values() for label in shard.dataset.test.labels.tolist()]
    assert verdict["quality"]["rows"] == len(labels) and verdict["scope"] == "of all sites in the last round"
    assert verdict["quality"]["guessing"] == {"accuracy": max(Counter(labels).values()) / len(labels)}


def test_a_vertical_course_counts_only_the_common_rows(run):
    """Only every second id is common, and nearly all of these have the label 1."""
    rows = [(number, int(number % 2 == 0 and number % 10 > 0)) for number in range(200)]
    Path("party0.csv").write_text("id,a,y\n" + "".join(f"p{n},{n % 7},{y}\n" for n, y in rows))
    Path("party1.csv").write_text("id,b\n" + "".join(f"p{n},{y + n % 3 / 9}\n" for n, y in rows[::2]))
    Path("c.toml").write_text(
        'course = { name = "vertical-logistic", rounds = 2, key_bits = 512, insecure_keys = true }\ntopology.n = 2\n'
        'data = { source = "party{seat}.csv", label = "y", group = "id" }\npartition.scheme = "columns"\n'
    )
    report, shown = run("c.toml")
    table = prepare(load_config(Path("c.toml"))).dataset
    names = [table.group_names[group] for group in table.groups[table.test_indices].tolist()]
    labels = [rows[int(name[1:])][1] for name in names if int(name[1:]) % 2 == 0]
    quality = report["verdict"]["quality"]
    assert quality["rows"] == len(labels) < len(names)
    assert quality["guessing"] in ({"accuracy": max(Counter(labels).values()) / len(labels)}, {"auc": 0.5})
    assert report["model_hash"] not in shown and "no global model" in shown


def test_rows_that_are_equal_only_at_the_party_with_the_labels_count_as_many(run):
    rows = [(number, number % 150, number % 2) for number in range(300)]
    Path("party0.csv").write_text("id,a,c,y\n" + "".join(f"p{n},{a},{a * 7 % 150},{y}\n" for n, a, y in rows))
    Path("party1.csv").write_text("id,b\n" + "".join(f"p{n},{n * 37 % 101}\n" for n, _, _ in rows))
    Path("c.toml").write_text(
        'course = { name = "vertical-logistic", rounds = 2, key_bits = 512, insecure_keys = true }\ntopology.n = 2\n'
        'data = { source = "party{seat}.csv", label = "y", group = "id" }\npartition.scheme = "columns"\n'
    )
    quality = run("c.toml")[0]["verdict"]["quality"]
    hits = round(quality["metrics"]["accuracy"] * quality["rows"])
    wilson = binomtest(hits, quality["rows"]).proportion_ci(method="wilson")
    assert quality["interval"] == pytest.approx(wilson, abs=0.01)


def test_clicks_are_judged_by_their_ranking(run):
    rng = np.random.default_rng(0)
    clicks = [(user, item) for user in range(30) for item in rng.choice(12, 6, replace=False)]
    clicks += [(30 + item % 3, item) for item in range(12, 120)]
    Path("r.csv").write_text("user,item\n" + "".join(f"{user},{item}\n" for user, item in clicks))
    Path("c.toml").write_text(
        'course = { name = "fedavg", rounds = 5 }\ntopology.n = 3\nmodel.name = "matrix-factorization"\n'
        'data = { source = "r.csv", negatives = 1 }\ntrain = { epochs = 5, lr = 0.1 }\n'
    )
    report, shown = run("c.toml")
    data = prepare(load_config(Path("c.toml"))).dataset
    x, y = data.batch(data.test_indices)
    with torch.no_grad():
        scores = load_run("runs/one")(x).reshape(-1)
    quality = report["verdict"]["quality"]
    assert quality["metrics"] == {"auc": pytest.approx(roc_auc_score(y.reshape(-1), scores))}
    assert quality["rows"] == len(y) and report["metrics"]["rmse"] > y.std() and "WARNING" not in shown


def test_personal_models_have_a_pooled_metric_beside_the_mean_and_no_hash(run):
    options = "--course.name local --course.rounds 1 --course.evaluate clients --metrics.own f1 --topology.n 4"
    report, shown = run(f"digits {options} --partition.scheme dirichlet")
    assert report["verdict"]["quality"]["metrics"]["f1"] != pytest.approx(report["metrics"]["client_f1"])
    assert "pooled over 3 sites" in shown and "client_* are means over the clients" in shown
    assert report["model_hash"] not in shown


def test_a_divided_graph_is_judged_as_a_whole_with_its_drawn_pairs(run):
    report, shown = run("graph_network --course.rounds 1 --partition.edges own --data.task links --data.negatives 3")
    assert report["verdict"]["quality"]["guessing"]["accuracy"] == 0.75
    assert "in the whole graph" in shown and "3 drawn pairs for each link" in shown and report["model_hash"] in shown
