"""The seed that a simulation is given decides all its draws, and a course file can repeat them."""

import json
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.config import load_config
from p2pfl.course.tuning.options import Variants
from p2pfl.errors import ConfigError
from p2pfl.script.simulation.settings import ScriptSettings
from tests.manual.test_docs import blocks

pytestmark = pytest.mark.slow
DRAWS = {
    "cohorts": {"course.fraction": 0.5},
    "graph": {"topology.family": "regular", "topology.parameters.degree": 3},
    "matchings": {"topology.family": "random-matching"},
    "partners": {"course.name": "adpsgd"},
    "compression": {"course.name": "fedavg", "compress.up.select": "random-k", "compress.up.fraction": 0.25},
}
GOSSIP = 'course = {name = "dpsgd", rounds = 2}\nmodel.name = "logistic"\ntopology = {family = "regular", n = 8}\n'


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def without_own_draws():
    weights, seen = np.zeros(16, np.float32), []
    with p2pfl.Group() as group:
        for round in group.rounds(weights, 3):
            weights += np.arange(16) + group.index**2
            round.average()
            seen.append(weights.tolist())
    return seen


def drawn(settings, **keywords):
    return p2pfl.simulate(without_own_draws, nodes=6, settings={"unmasked": True, **settings}, **keywords).results


@pytest.mark.parametrize("draw", DRAWS)
def test_the_seed_of_a_script_decides_each_draw_of_its_course(draw):
    assert drawn(DRAWS[draw], seed=1) != drawn(DRAWS[draw], seed=2)


def test_a_course_file_gives_the_draws_of_the_option():
    [text] = (each for each in blocks("docs/how-to/simulate-courses.md", "toml") if "seed = 3" in each)
    Path("job.toml").write_text(text)
    assert drawn({"course": "job.toml"}) == drawn({"topology.family": "regular"}, seed=3)


def test_the_option_replaces_the_seed_of_a_file_but_not_that_of_its_graph():
    Path("job.toml").write_text('seed = 5\ntopology = {family = "regular", parameters = {seed = 9}}')
    for given, seed in (({}, 5), ({"seed": 0}, 0), ({"seed": 2}, 2)):
        settings = ScriptSettings.of({"course": "job.toml", "nodes": 6, **given})
        assert settings.seed == settings.course_settings["seed"] == seed
        assert settings.course_settings["topology"]["parameters"] == {"seed": 9}
    with pytest.raises(ConfigError, match="seed is -1"):
        ScriptSettings.of({"course": "job.toml", "nodes": 6, "seed": -1})


def test_each_way_to_give_a_course_a_seed_draws_its_graph(capsys):
    Path("course.toml").write_text(GOSSIP)
    Path("both.toml").write_text("seed = 1\n" + GOSSIP.replace("n = 8", "n = 8, parameters = {seed = 1}"))
    expected = p2pfl.simulate("both.toml").params
    assert not p2pfl.simulate("course.toml", settings={"seed": 1, "topology.parameters.seed": 0}).params.equal(expected)
    assert p2pfl.sweep("course.toml", algorithms=["dpsgd"], seeds=[1]).outcomes["dpsgd"][1].params.equal(expected)
    variants = Variants(["seed=1,2"], lambda more: load_config("course.toml"))
    assert variants.config({"seed": 1}) == load_config("both.toml")
    for seed in "01":
        assert main(["simulate", "course.toml", "--seed", seed, "--run", seed, "--compare-alone", "never"]) == 0
    assert load_config("runs/1").topology.parameters == {"seed": 1}
    capsys.readouterr()
    assert main(["report", "runs/0", "runs/1"]) == 0
    assert "2 seeds" in capsys.readouterr().out


def test_a_stored_run_without_a_seed_of_its_graph_resumes_with_that_graph():
    Path("course.toml").write_text("seed = 1\n" + GOSSIP)
    usual = ["--compare-alone", "never", "--course.rounds"]
    assert main(["simulate", "course.toml", "--run", "whole", *usual, "3"]) == 0
    assert main(["simulate", "course.toml", "--run", "parts", "--checkpoint-every", "1", *usual, "2"]) == 0
    assert load_config("runs/parts").topology.parameters == {}
    assert main(["simulate", "runs/parts", "--resume", "--seed", "1", *usual, "3"]) == 0
    whole, parts = (json.loads(Path("runs", run, "report.json").read_text()) for run in ("whole", "parts"))
    assert parts["model_hash"] == whole["model_hash"]


@pytest.mark.parametrize("script", ["train.py", Path("train.py"), without_own_draws])
def test_a_sweep_sends_a_script_to_courses(script):
    with pytest.raises(ConfigError, match=r"p2pfl\.sweep takes a course.*hundreds of clients"):
        p2pfl.sweep(script, algorithms=["fedavg"])


def test_a_search_sends_a_script_to_courses(capsys):
    assert main(["tune", "train.py", "--over", "train.lr=0.1,1"]) == 2
    assert "p2pfl tune takes a course" in capsys.readouterr().err
