"""The verdict of a simulation, in the terminal, in the report and in the data of the page."""

import doctest
import logging
from dataclasses import replace
from html import escape
from pathlib import Path

import numpy as np
import orjson
import pytest
import torch
from sklearn.metrics import roc_auc_score

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping
from p2pfl.course.runs.summaries import read_all
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.comparison import comparison_of
from p2pfl.course.status.stored import stored_status
from p2pfl.course.verdict import findings
from p2pfl.course.verdict.judge import Judge
from p2pfl.learn.evaluation.outputs import predictions_of
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality, quality_of
from p2pfl.learn.training.pulse import PULSE
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import patients
from tests.learn.kit import save_tokenizer

pytestmark = pytest.mark.slow


def config(**tables):
    usual = {
        "course": {"name": "fedavg", "rounds": 5, "server_trains": True},
        "topology": {"n": 3},
        "partition": {"scheme": "own"},
        "model": {"name": "logistic"},
        "train": {"steps": 5, "lr": 0.5},
    }
    return from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


def sites(label, rows=400, width=4):
    """The examples of three seats. `label(x, seat, rng)` makes the targets."""
    rng = np.random.default_rng(0)
    inputs = [rng.normal(size=(rows, width)).astype("f") for _ in range(3)]
    return {seat: (x, label(x, seat, rng)) for seat, x in enumerate(inputs)}


def noisy(x, seat, rng):
    return (x[:, 0] + rng.normal(size=len(x)) > 0).astype(int)


def judged(examples, compare="auto", **tables):
    setup = prepare(config(**tables), data=examples)
    outcome = simulate(setup)
    last = outcome.rounds[-1].metrics
    judge = Judge(setup, Inline(), outcome.params, last, compare, own=outcome.own, divergence=outcome.divergence)
    return run_virtual(judge.verdict()), setup, outcome


def auc(setup, params, seats):
    tests = [setup.shards[seat].dataset for seat in seats]
    x, y = map(torch.cat, zip(*(each.batch(each.test_indices) for each in tests), strict=True))
    with setup.model.using(params, training=False), torch.no_grad():
        return roc_auc_score(y, setup.model.module(x).double().softmax(1)[:, 1])


def warnings(verdict):
    return [line for line in verdict["lines"] if line.startswith("WARNING")]


def test_examples():
    assert doctest.testmod(findings).failed == 0


def test_metrics_are_those_of_all_held_out_rows_and_alone_is_the_algorithm_local():
    verdict, setup, outcome = judged(sites(noisy))
    assert verdict["quality"]["rows"] == 240 and not warnings(verdict)
    assert not verdict["notes"]
    assert outcome.rounds[-1].metrics["accuracy"] == pytest.approx(verdict["quality"]["metrics"]["accuracy"])
    assert verdict["quality"]["metrics"]["auc"] == pytest.approx(auc(setup, outcome.params, range(3)))
    _, _, local = judged(sites(noisy), course={"name": "local", "server_trains": False})
    for site in verdict["comparison"]["sites"][1:]:
        seat = site["seat"]
        expected = auc(setup, outcome.params, [seat]), auc(setup, local.own[seat], [seat])
        assert (site["together"], site["alone"], site["rows"]) == pytest.approx((*expected, 80))
    assert verdict["comparison"]["pooled_model"] == pytest.approx(verdict["quality"]["metrics"]["auc"], abs=0.02)


def test_a_site_with_few_rows_gains_and_one_with_other_labels_does_not():
    data = sites(lambda x, seat, rng: ((x.sum(1) > 0) != (seat == 2)).astype(int), rows=1000, width=40)
    data[1], data[2] = (tuple(each[:rows] for each in data[seat]) for seat, rows in ((1, 120), (2, 300)))
    verdict, _, _ = judged(data, data={"test_share": 0.7})
    assert [site["lead"] for site in verdict["comparison"]["sites"][1:]] == [1, -1]


@pytest.mark.parametrize(
    ("label", "width", "train", "cause"),
    [
        (lambda x, seat, rng: rng.integers(2, size=len(x)), 300, {}, "memorised"),
        (lambda x, seat, rng: x[:, 0], 4, {"lr": 1.5}, "train.lr"),
        (lambda x, seat, rng: x[:, 0] * x[:, 1], 4, {"lr": 0.01}, "course.rounds"),
    ],
)
def test_a_model_that_is_no_better_than_guessing_gets_a_warning_with_its_cause(label, width, train, cause):
    examples = sites(label, width=width)
    task = "regression" if examples[0][1].dtype.kind == "f" else "classification"
    verdict, _, _ = judged(examples, "never", train=train, data={"task": task})
    assert cause in verdict["cause"] and [verdict["cause"] in line for line in warnings(verdict)] == [True]
    assert ("diverged" in verdict["cause"]) == (train.get("lr") == 1.5)


def test_a_site_with_one_class_does_not_call_the_model_bad():
    examples = sites(lambda x, seat, rng: np.full(len(x), 2) if seat == 2 else noisy(x, seat, rng))
    setup = prepare(config(), data=examples)
    rows = setup.shards[2].dataset.test
    quality = quality_of(predictions_of(setup.model.initial, setup.model, rows))
    verdict = findings.Verdict(quality=quality, cause="one label").entries(setup.dataset.classes, 2)
    assert warnings(verdict) == ["WARNING: these rows cannot show whether the model is better than guessing: one label"]


def test_divergence_in_the_rounds_is_the_cause_of_a_bad_model():
    setup = prepare(config(data={"task": "regression"}), data=sites(lambda x, seat, rng: x[:, 0] * x[:, 1]))
    for sign in ("", "training has diverged; lower train.lr"):
        verdict = run_virtual(Judge(setup, Inline(), setup.model.initial, {}, "never", divergence=sign).verdict())
        assert ("lower train.lr" in verdict["cause"]) == bool(sign)


@pytest.mark.parametrize(("low", "lead"), [(0.95, -1), (0.85, 0)])
def test_a_difference_within_the_interval_of_the_verdict_is_no_lead(low, lead):
    errors = np.random.default_rng(0).normal(size=(400, 1))
    ours, alone = (Predictions(factor * errors, 0 * errors) for factor in (1.0, 0.9))
    quality = Quality(400, "rmse", {"rmse": 1.0}, {"rmse": 2.0}, interval=(low, 1.2))
    assert findings.SiteGain.of(1, ours, alone, quality, own_rows=True).lead == lead


def test_the_verdict_names_its_split_and_counts_persons(tmp_path):
    def verdict(visits):
        ages = np.random.default_rng(0).normal(size=100).repeat(visits)
        columns = {"age": ages, "pressure": 0 * ages, "who": np.arange(100).repeat(visits)}
        columns["diagnosis"] = np.where(ages + np.sin(columns["who"]) > 0, "ill", "well")
        source = patients(tmp_path / "all.csv", len(ages), **{name: [*map(str, v)] for name, v in columns.items()})
        data = {"source": source, "label": "diagnosis", "person": "who", "drop": ["pressure"], "test_share": 0.5}
        return judged(None, "never", data=data, partition={"scheme": "iid"})[0]

    once, often = verdict(1), verdict(20)
    assert often["split"] == "whole persons" and "whole persons" in often["lines"][0]
    assert often["quality"]["rows"] == np.sum(often["quality"]["confusion"]) == 20 * once["quality"]["rows"]
    assert np.ptp(often["quality"]["interval"]) > 0.7 * np.ptp(once["quality"]["interval"])


def test_a_model_that_knows_its_persons_but_no_new_ones_has_memorised_them(tmp_path):
    rng = np.random.default_rng(0)
    columns = {f"x{at}": rng.normal(size=30) for at in range(40)} | {"who": range(30), "score": rng.normal(size=30)}
    lines = [",".join(map(str, row)) for row in zip(*columns.values(), strict=True)]
    (tmp_path / "a.csv").write_text("\n".join([",".join(columns), *lines * 30]))
    data = {"source": str(tmp_path / "a.csv"), "label": "score", "task": "regression", "person": "who"}
    verdict, _, _ = judged(None, "never", data=data, partition={"scheme": "iid"}, train={"lr": 0.05, "steps": 20})
    assert "memorised" in verdict["cause"]


def test_a_site_does_not_gain_over_a_model_that_has_diverged():
    comparison = findings.Comparison((findings.SiteGain(2, "rmse", 4.4, np.nan, 1, 100, False),), np.nan)
    quality = Quality(100, "rmse", {"rmse": 4.4}, {"rmse": 5.0})
    text = " ".join(findings.Verdict(quality=quality, comparison=comparison).entries(())["lines"])
    assert "diverged" in text and "gains" not in text and "undefined" not in text


@pytest.mark.smoke
@pytest.mark.parametrize(("measured", "warned"), [({"auc": 0.85}, False), ({"auc": 0.52}, True), ({}, False)])
def test_several_rare_labels_are_not_judged_by_accuracy(measured, warned):
    examples = sites(lambda x, seat, rng: (x[:, :2] > 1.3).astype("f"))
    setup = prepare(config(data={"task": "multilabel"}), data=examples)
    metrics = {"accuracy": 1 - float(setup.dataset.test.labels.mean()), **measured}
    verdict = run_virtual(Judge(setup, Inline(), setup.model.initial, metrics, "never").verdict())
    assert verdict["quality"]["by"] == ("auc" if measured else "accuracy") and bool(warnings(verdict)) == warned


def test_a_rare_class_that_is_never_predicted_gets_a_warning():
    verdict, _, _ = judged(sites(lambda x, seat, rng: (rng.random(len(x)) < 0.15 * (x[:, 0] > 0.3)).astype(int)))
    assert verdict["quality"]["metrics"]["rare_recall"] == 0 and not verdict["cause"]
    assert ["rare class '1'" in line for line in warnings(verdict)] == [True]


def test_a_good_ranking_does_not_hide_useless_classes():
    quality = Quality(500, "auc", {"auc": 0.8, "accuracy": 0.05}, {"auc": 0.5, "accuracy": 0.95})
    assert len(warnings(findings.Verdict(quality=quality).entries(("no", "yes")))) == 1


def test_held_out_rows_that_another_site_trains_on_are_found():
    examples = sites(noisy)
    assert judged(examples, "never")[0]["repeated_share"] == 0
    examples[2] = tuple(each[::-1].copy() for each in examples[1])
    verdict, _, _ = judged(examples, "never")
    assert verdict["repeated_share"] == pytest.approx(2 / 3 * 0.8, abs=0.1) and len(warnings(verdict)) == 1


def test_test_rows_that_all_seats_have_count_once():
    verdict, _, _ = judged(dict.fromkeys(range(3), sites(noisy)[0]), metrics={"pooled": True})
    assert verdict["quality"]["rows"] == 80
    assert [site["own_rows"] for site in verdict["comparison"]["sites"]] == [False] * 3


def test_a_single_file_gives_each_seat_held_out_rows_of_its_own(tmp_path):
    source = patients(tmp_path / "all.csv", 300)
    verdict, _, _ = judged(None, data={"source": source, "label": "diagnosis"}, metrics={"pooled": True})
    own = [site["rows"] for site in verdict["comparison"]["sites"] if site["own_rows"]]
    assert len(own) == 3 and sum(own) == verdict["quality"]["rows"] == 60


def test_errors_are_in_the_units_of_the_label():
    setup = prepare(config(data={"task": "regression"}), data=sites(lambda x, seat, rng: x[:, 0]))

    def quality(scale):
        shards = {at: replace(each.dataset, label_scale=scale).train for at, each in setup.shards.items()}
        judge = Judge(replace(setup, shards=shards), Inline(), setup.model.initial, {}, "never")
        found = run_virtual(judge.verdict())["quality"]
        return np.array([*found["metrics"].values(), *found["guessing"].values()])

    assert quality((5000.0, 200.0)) == pytest.approx(200 * quality(None))


def test_expensive_training_is_not_repeated_unless_the_user_asks():
    setup = prepare(config(course={"rounds": 1000}), data=sites(noisy))
    for compare in ("auto", "never"):
        comparison = run_virtual(Judge(setup, None, setup.model.initial, {}, compare).verdict())["comparison"]
        assert not comparison["sites"] and ("--compare-alone" in comparison["skipped"]) == (compare == "auto")
    many = prepare(from_mapping({"course": {"name": "fedavg", "rounds": 1}, "topology": {"n": 23}}))
    for compare, count in (("auto", 0), ("always", 22)):
        verdict = run_virtual(Judge(many, Inline(), many.model.initial, {}, compare).verdict())
        assert len(verdict["comparison"]["sites"]) == count and len(verdict["lines"]) <= 4


def test_clients_evaluate_on_held_out_rows():
    for pooled in (False, True):
        _, setup, _ = judged(sites(noisy), "never", course={"evaluate": "clients"}, metrics={"pooled": pooled})
        assert len(setup.learner(1, Inline()).measured) == 80


def test_terminal_report_and_page_tell_the_same(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for seat, (x, y) in sites(lambda x, seat, rng: rng.random(len(x)) < 0.1, rows=200).items():
        lines = (f"{a},{b},{'<b>' if rare else 'no'}" for (a, b, *_), rare in zip(x, y, strict=True))
        Path(f"{seat}.csv").write_text("\n".join(["a,b,label", *lines]))
    course = config(course={"evaluate": "clients", "server_trains": False}, data={"source": "{seat}.csv"})
    Path("course.toml").write_text(course_text(course))
    for name in ("local", "fedavg"):
        capsys.readouterr()
        assert main(["simulate", "course.toml", "--course.name", name, "--run", name]) == 0
    simulated = capsys.readouterr().out
    lines = orjson.loads(Path("runs/fedavg/report.json").read_bytes())["verdict"]["lines"]
    assert main(["report", "runs/fedavg", "--html", "a.html"]) == 0
    reported, page = capsys.readouterr().out, Path("a.html").read_text()
    assert len(lines) > 3 and all(line in simulated and line in reported for line in lines)
    status = stored_status(Path("runs/fedavg"))
    assert status.verdict == lines and lines[0].partition(" (")[0] in status.sentence[0].text
    assert all(escape(line.removeprefix("note: ").removeprefix("WARNING: ")[1:]) in page for line in lines)
    assert "&lt;b&gt;" in page and "<b>" not in page
    compared = comparison_of(read_all([Path("runs/local"), Path("runs/fedavg")]), Goal())
    assert "training rows" not in compared.detail
    older = [replace(run, report={"rounds": 1}) for run in read_all([Path("runs/local"), Path("runs/fedavg")])]
    assert "training rows" in comparison_of(older, Goal()).detail
    assert "held-out auc" in [column.title for column in compared.columns]


class Reader(torch.nn.Module):
    """A text classifier with a frozen body of 2,048 operations for each token. It counts the tokens of evaluations."""

    evaluated = 0

    def __init__(self):
        super().__init__()
        self.body, self.head = torch.nn.Linear(32, 32).requires_grad_(False), torch.nn.Linear(32, 2)

    def forward(self, x):
        x = x[:, : int(x.ge(0).sum(1).max())] if x.dim() == 2 else x[..., 0]
        Reader.evaluated += 0 if self.training else x.numel()
        return self.head(self.body(x.ge(0).float()[..., None].expand(-1, -1, 32).contiguous()).mean(1))


@pytest.mark.parametrize("kind", ["texts", "uneven"])
@pytest.mark.parametrize(("rows", "measures", "compares"), [(3, False, False), (20, True, False), (400, True, True)])
def test_auto_stays_within_its_budget_with_a_few_long_examples(tmp_path, monkeypatch, kind, rows, measures, compares):
    lengths = [200 if at > 5 and at % 2 else 2 for at in range(40)]
    tables = {"partition": {"scheme": "iid"}, "model": {"name": f"{__name__}:Reader"}}
    tables |= {"course": {"rounds": 1}, "train": {"steps": 1, "batch_size": 1}}
    if kind == "texts":
        lines = (f"{'to ' * length},{at // 2 % 2}" for at, length in enumerate(lengths))
        (tmp_path / "a.csv").write_text("\n".join(["text,label", *lines]))
        data = {"source": str(tmp_path / "a.csv"), "text": "text", "tokenizer": str(save_tokenizer(tmp_path))}
        setup = prepare(config(**tables, data=data | {"window": 200}))
    else:
        examples = [{"x": torch.ones(length, 1), "label": at // 2 % 2} for at, length in enumerate(lengths)]
        setup = prepare(config(**tables), data=examples)
    monkeypatch.setattr("p2pfl.course.verdict.judge._MAX_FLOPS", rows * 200 * 2048)
    monkeypatch.setattr(Reader, "evaluated", 0)
    verdict = run_virtual(Judge(setup, Inline(), setup.model.initial, {}).verdict())
    assert (Reader.evaluated > 0, bool(verdict["comparison"]["sites"])) == (measures, compares)
    assert Reader.evaluated <= rows * 200


def test_the_evaluations_of_a_comparison_report_their_progress(caplog):
    with caplog.at_level(logging.DEBUG, PULSE.name):
        judged(sites(noisy))
    beats = [record.beat for record in caplog.records if record.name == PULSE.name]
    assert [beat[2:] for beat in beats if beat.unit == "evaluation"][-4:] == [(1, 4), (2, 4), (3, 4), (4, 4)]
