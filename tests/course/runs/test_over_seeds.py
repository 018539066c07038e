"""Searches, reports and sweeps average runs that differ only in their seed."""

import json
import tomllib
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import pytest
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.cli.report import report_command
from p2pfl.cli.tune import tune_command
from p2pfl.cli.tune_options import TuneOptions, plan
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record
from p2pfl.course.tuning.search import TrialSearch
from p2pfl.course.tuning.worker import TrialDone, TrialFailed
from p2pfl.errors import ConfigError
from p2pfl.sim.report import Round
from p2pfl.terminal.console import Display

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("scheduler", ["grid", "random"])
def test_a_search_ranks_by_the_mean(tmp_path: Path, scheduler: str, capsys: pytest.CaptureFixture[str]) -> None:
    accuracies = {0.2: (0.9, 0.1), 0.3: (0.6, 0.8), 0.4: (1.0, None)}
    options = TuneOptions(config=p2pfl.from_mapping({"course": {"name": "fedavg"}}), scheduler=scheduler)
    variants = Variants(["train.lr=0.2,0.3,0.4", "seed=1,2"], lambda more: options.config)
    with Record(tmp_path, {}) as record:
        search = TrialSearch(plan(options, variants), variants, options.goal, record, Display(as_json=False, total=0))
        while step := search.ask():
            config = search.config(step)
            value = accuracies[config.train.lr][config.seed - 1]
            search.tell(step, TrialDone([Round(1, 0.0, 0, 1, {"accuracy": value})]) if value else TrialFailed("no"))
        assert len(record.findings) == 6
        assert search.best().settings == {"train.lr": 0.3}
    assert "0.7000 ± 0.1414" in capsys.readouterr().out
    assert "seed" not in tomllib.loads((tmp_path / "best.toml").read_text())


@pytest.mark.parametrize("more", ["seed=1..5", "seed=1,2 --scheduler halving", "seed=1,2 --scheduler tpe"])
def test_a_search_that_cannot_average_is_refused(more: str) -> None:
    with pytest.raises(ConfigError, match="--over seed"):
        tune_command(["digits", "--over", *more.split()])


@pytest.mark.parametrize(
    ("keep", "report", "shown"),
    [
        ("last", {}, "0.6000 ± 0.4243"),
        ("last", {"metrics": {"client_test_accuracy": 0.5}}, "0.5000 ± 0.0000"),
        ("best", {}, "0.4000 ± 0.2828"),
        ("best", {"kept_round": 1}, "0.2000 ± 0.1414"),
        ("last", {"divergence": "it has"}, "nan ± nan"),
    ],
)
def test_a_report_averages_the_kept_rounds(
    tmp_path: Path, keep: str, report: dict[str, Any], shown: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, seed, algorithm in (("a", 1, "ditto"), ("b", 3, "ditto"), ("c", 3, "ditto"), ("d", 2, "apfl")):
        (run := tmp_path / name).mkdir()
        course = {"seed": seed, "course": {"name": algorithm, "keep": keep, "evaluate": "clients"}}
        metrics = {at: {"client_accuracy": min(at, 2) / 4, "client_test_accuracy": at * seed / 10} for at in (1, 2, 3)}
        rows = ({"round": at, "participants": 1, "metrics": each} for at, each in metrics.items())
        (run / "metrics.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        (run / "course.json").write_text(json.dumps(course))
        (run / "report.json").write_text(json.dumps({"rounds": 3} | report))
    runs = [str(tmp_path / name) for name in "abcd"]
    report_command([*runs, "--html", str(tmp_path / "page.html")])
    assert f"a, b, c: client_test_accuracy {shown}" in capsys.readouterr().out
    assert shown in (tmp_path / "page.html").read_text()
    report_command([*runs, "--json"])
    assert [json.loads(line).get("seeds") for line in capsys.readouterr().out.splitlines()] == [2, 2, 2, None]


def test_a_sweep_and_its_report_show_the_personal_test_metric_of_the_kept_round(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"course.keep": "best", "partition.holdout": 0.2, "partition.consistent": True, "train.lr": 1.0}
    settings |= {"topology.n": 4, "data.subsample": 0.2}
    runs = p2pfl.sweep(algorithms=["ditto"], rounds=6, settings=settings, folder=tmp_path)
    outcomes = runs.outcomes["ditto"].values()
    kept = [max(each.rounds, key=lambda done: done.metrics["client_accuracy"]) for each in outcomes]
    assert any(done.round < 6 for done in kept)
    values = [done.metrics["client_test_accuracy"] for done in kept]
    assert repr(runs) == f"ditto: client_test_accuracy {fmean(values):.4f} ± {stdev(values):.4f}"
    assert runs.summary()["std"][0] == pytest.approx(stdev(values))
    report_command([str(tmp_path)])
    assert repr(runs).replace("ditto:", "ditto has") in capsys.readouterr().out


@pytest.mark.parametrize("course", [{}, {"name": "dpsgd"}, {"coordinator": "peers"}, {"evaluate_every": 2}], ids=str)
def test_the_kept_round_has_the_loss_of_the_final_models(course: dict[str, Any]) -> None:
    course = {"name": "fedavg", "rounds": 5, "keep": "best", "best_by": "loss", "best_is": "highest"} | course
    data = {"subsample": 0.2, "standardise": False}
    setup = p2pfl.prepare(p2pfl.from_mapping({"course": course, "topology": {"n": 4}, "data": data}))
    outcome, rows = p2pfl.simulate(setup), setup.dataset.test_indices
    losses = [cross_entropy(outcome.module(seat)(setup.dataset.x[rows]), setup.dataset.y[rows]) for seat in range(4)]
    assert outcome.kept is not None
    assert outcome.kept.metrics["loss"] == pytest.approx(fmean(loss.item() for loss in losses), rel=1e-5)
