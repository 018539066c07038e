"""A run, its verdict, `p2pfl evaluate` and the folder of a trial all speak of one model on all sites' test rows."""

import json
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.config import to_mapping
from p2pfl.course.tuning.worker import TrialJob, run_trial
from p2pfl.errors import ConfigError

SITES = """
import torch

def rows(seat):
    draw = torch.Generator().manual_seed(seat)
    x = torch.randn(60 + 20 * seat, 4, generator=draw)
    y = (x[:, seat] > 0).long()
    return x[:40], y[:40], x[40:], y[40:]
"""
TABLES = {
    "topology": {"n": 4},
    "partition": {"scheme": "own"},
    "data": {"source": "./sites.py:rows", "standardise": False},
    "model": {"name": "logistic"},
    "train": {"lr": 1.0},
}


@pytest.fixture
def held_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites.py").write_text(SITES)
    sites = {}
    exec(SITES, sites)
    return [sites["rows"](seat)[2:] for seat in range(4)]


def simulate(*options):
    given = [f"--{table}.{name}={value}" for table in TABLES for name, value in TABLES[table].items() if value]
    Path("course.toml").write_text('[course]\nname = "dpsgd"\n[data]\nstandardise = false\n')
    assert main(["simulate", "course.toml", "--run", "r", *given, *options]) == 0
    return json.loads(Path("runs/r/report.json").read_text())


@pytest.mark.slow
def test_the_verdict_and_evaluate_measure_the_saved_model_on_all_sites(held_out, capsys):
    report = simulate("--course.rounds=3")
    printed = capsys.readouterr().out
    module = p2pfl.load_run("runs/r")
    accuracy = torch.cat([module(x).argmax(1) == y for x, y in held_out]).float().mean().item()
    assert "160 examples to train and 200 to test" in printed
    assert report["verdict"]["quality"]["metrics"]["accuracy"] == pytest.approx(accuracy)
    assert main(["evaluate", "runs/r", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["num_examples"], found["metrics"]["accuracy"]) == (200, pytest.approx(accuracy))


@pytest.mark.smoke
def test_a_trial_keeps_the_personal_models_by_which_it_was_judged(held_out):
    course = {"name": "dpsgd", "personal": "ditto", "rounds": 2}
    job = TrialJob(to_mapping(p2pfl.from_mapping({"course": course, **TABLES})), "runs/trial", 2, 0)
    told = run_trial(job, lambda done: None)[-1].metrics
    hits = [p2pfl.load_run("runs/trial", seat=seat)(x).argmax(1) == y for seat, (x, y) in enumerate(held_out)]
    assert told["client_accuracy"] == pytest.approx(torch.cat(hits).float().mean().item())
    Path("runs/trial/seats.safetensors").unlink()
    with pytest.raises(ConfigError, match="no personal models"):
        p2pfl.load_run("runs/trial", seat=1)


def test_a_dict_by_seat_asks_for_its_scheme(held_out):
    with pytest.raises(ConfigError, match=r"partition\.scheme"):
        p2pfl.simulate(data=dict(enumerate(held_out)), algorithm="dpsgd")
