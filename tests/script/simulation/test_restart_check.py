"""`--check-restart` finds the state that a restart loses, and blames a script for nothing else."""

import json
import os
import random
import time
from collections import Counter
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError
from tests.script.simulation.forks import forked_simulations  # noqa: F401

pytestmark = pytest.mark.slow
TOPOLOGIES = {"peers": {}, "star": {"topology.family": "star"}, "ring": {"topology.family": "ring", "unmasked": True}}


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def counter(state):
    state["steps"] += 1
    return 1 / state["steps"]


def cursor(state):
    """It is back at its beginning after every second round."""
    state["steps"] = (state["steps"] + 1) % 2
    return [0.25, 0.5][state["steps"]]


def generator(state):
    return state["generator"].random()


def constant(state):
    return 0.5


def train(group, rate, *, count=3, is_kept=False, **options):
    state = {"steps": 0, "generator": np.random.default_rng(group.index)}
    rounds = group.rounds(np.zeros(4), count, local=[state] if is_kept else [], **options)
    for round in rounds:
        round.state = round.state + rate(state) * (np.arange(4) + group.index / 3 - round.state) / 2
        round.average(weight=1 + group.index)
    return rounds.state


def script(rate, **options):
    with p2pfl.Group() as group:
        return train(group, rate, **options)


def check(program, topology="peers", **settings):
    return p2pfl.simulate(program, nodes=3, check_restart=True, settings=TOPOLOGIES[topology] | settings).restart_check


def place(found):
    return found.verdict, found.loop, found.round


@pytest.mark.parametrize(("rate", "topology"), [(counter, "peers"), (cursor, "star"), (generator, "ring")])
def test_what_a_restart_loses_is_found_and_its_cure_passes(rate, topology):
    assert place(check(partial(script, rate), topology)) == ("differs", 1, 2)
    cured = check(partial(script, rate, is_kept=True), topology)
    assert cured.verdict == "agrees"
    assert "3 rounds, after 6 restarts" in cured.sentence


def test_a_sampled_site_gets_its_default_generators_back():
    drawing = partial(script, lambda _: random.random(), count=8)
    found = check(drawing, "star", **{"course.fraction": 0.6, "unmasked": True, "may_be_left_out": True})
    assert found.verdict == "agrees", found.sentence


def test_a_state_that_one_site_builds_up_late_is_found():
    def late():
        with p2pfl.Group() as group:
            rate = 0.5
            for round in group.rounds(np.zeros(2), 6):
                round.state = round.state + rate
                round.average()
                if round.number == 2 and group.index == 2:
                    rate *= 1 + 1e-9

    assert place(check(late)) == ("differs", 1, 5)


def test_a_lost_count_of_rounds_is_found_although_each_training_agrees():
    def stopping_early():
        with p2pfl.Group() as group:
            for seen, round in enumerate(group.rounds(np.zeros(2), 4)):
                round.state = round.state + 1
                round.average()
                if seen == 1:
                    break

    assert place(check(stopping_early)) == ("differs", 1, 3)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_the_loop_is_named_among_several_runs(topology):
    def folds():
        for name, rate in (("fold-1", constant), ("fold-2", counter)):
            with p2pfl.Group(run=name) as group:
                train(group, rate, count=2)

    found = check(folds, topology)
    assert place(found) == ("differs", 2, 2)
    assert "round 2 of loop 2" in found.sentence


def test_first_weights_from_a_lost_variable_are_blamed_on_the_script():
    def two_loops():
        with p2pfl.Group() as group:
            first = None
            for round in group.rounds(np.zeros(2), 2):
                round.state = round.state + 1
                round.average()
                first = round.state.copy() if first is None else first
            for round in group.rounds(first, 1):
                round.state = round.state + 1
                round.average()

    assert place(check(two_loops)) == ("differs", 2, 1)


def test_a_script_that_does_not_repeat_itself_is_asked_for_a_seed():
    found = check(partial(script, lambda state: random.SystemRandom().random(), count=2))
    assert found.verdict == "unknown"
    assert "round 1" in found.sentence
    assert "seed" in found.sentence


def test_an_error_after_the_restart_is_the_finding():
    def fails_on_resuming():
        with p2pfl.Group() as group:
            for seen, round in enumerate(group.rounds(np.zeros(2), 2)):
                if seen != round.number:
                    raise RuntimeError("the cache is gone")
                round.state = round.state + 1
                round.average()

    found = check(fails_on_resuming)
    assert found.verdict == "stops"
    assert "the cache is gone" in found.sentence


@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_stop_of_p2pfl_after_the_restart_is_the_finding(is_accepted):
    torch = pytest.importorskip("torch")

    def rate_by_hand():
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with p2pfl.Group() as group:
            for steps, round in enumerate(group.rounds(model, 3), 1):
                optimizer.param_groups[0]["lr"] = 0.1 / steps
                optimizer.zero_grad()
                model(torch.ones(2) + group.index).square().sum().backward()
                optimizer.step()
                round.average()

    if is_accepted:
        assert check(rate_by_hand, accept=["unsaved_state"]).verdict == "differs"
    else:
        found = check(rate_by_hand)
        assert found.verdict == "stops"
        assert "unsaved_state" in found.sentence


def test_a_run_of_one_round_has_no_answer():
    found = check(partial(script, counter, count=1))
    assert found.verdict == "unknown"
    assert "no site was killed" in found.sentence


def with_record_noise():
    import torch
    from opacus import PrivacyEngine

    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    model, optimizer, loader = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(40, 2)), 20),
        noise_multiplier=5,
        max_grad_norm=1,
    )
    noise = p2pfl.RecordNoise(optimizer, loader, epsilon=3)
    with p2pfl.Group(noise=noise) as group:
        for round in group.rounds(model, 2):
            for (x,) in noise.loader:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
            round.average()


@pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
@pytest.mark.parametrize("cause", ["overlap", "RecordNoise"])
def test_what_cannot_be_checked_is_not_blamed_on_the_script(cause):
    if cause == "RecordNoise":
        pytest.importorskip("opacus")
    found = check(partial(script, constant, count=6, overlap=True) if cause == "overlap" else with_record_noise)
    assert found.verdict == "unknown"
    assert cause in found.sentence


@pytest.mark.parametrize(
    ("options", "topology", "settings"),
    [
        ({"bits": 8}, "peers", {}),
        ({}, "peers", {"may_be_left_out": True, "devices.spread": 1.0, "train_seconds": 3600}),
        ({}, "star", {"course.deadline_seconds": 60, "may_be_left_out": True}),
        ({}, "ring", {"devices.spread": 1.0, "train_seconds": 3600}),
    ],
)
def test_neither_rounding_nor_absences_pass_for_a_lost_state(options, topology, settings):
    assert check(partial(script, constant, **options), topology, **settings).verdict == "agrees"


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_the_others_wait_for_a_site_that_restarts_slowly(topology):
    def starting():
        if os.environ["P2PFL_RANK"] == "1":
            time.sleep(7200)
        script(constant)

    assert check(starting, topology).verdict == "agrees"


def test_the_usual_simulation_follows_unchanged(capsys):
    def printing():
        model = script(constant)
        print("done")
        return model

    Path("policy.toml").write_text('require = "secure-sum"\nmin_rows = 1')
    Path("trace.csv").write_text("1,15,0\n1,40,1")
    settings = {"availability.trace": "trace.csv", "train_seconds": 10}
    usual = p2pfl.simulate(printing, nodes=4, settings=settings)
    checked = p2pfl.simulate(printing, nodes=4, settings=settings, check_restart=True, folder="run")
    assert usual.restart_check is None
    assert "after 8 restarts" in checked.restart_check.sentence
    assert checked.sites == usual.sites
    assert [site.restarts for site in checked.sites] == [0, 1, 0, 0]
    assert np.array_equal(checked.results, usual.results)
    assert capsys.readouterr().out.count("done") == 2 * 4
    assert {path.name for path in Path("run").iterdir()} == {"rehearsal.json", *(site.name for site in usual.sites)}


def test_an_error_without_any_kill_is_raised_as_usual():
    with pytest.raises(ConfigError, match="count"):
        check(partial(script, constant, count=-1))


FILE = """
import os, sys
import numpy as np, p2pfl

with open("starts", "a") as starts:
    starts.write(f"{os.environ['P2PFL_RANK']}\\n")
state = {"steps": 0}
with p2pfl.Group() as group:
    for round in group.rounds(np.zeros(2), int(sys.argv[1]), local=[state] if "kept" in sys.argv else []):
        state["steps"] += 1
        round.state = round.state + state["steps"] + group.index
        round.average()
"""
COMMAND = ["simulate", "train.py", "--nodes", "3", "--check-restart"]


@pytest.mark.usefixtures("forked_simulations")
def test_the_command_fails_and_names_the_round(capsys):
    Path("train.py").write_text(FILE)
    assert main([*COMMAND, "--", "2"]) == 1
    assert "FAILED: the models part in round 2," in capsys.readouterr().out
    assert Counter(Path("starts").read_text().split()) == dict.fromkeys("012", 4 + 1)  # four runs, and one restart


@pytest.mark.parametrize(("arguments", "verdict", "code"), [("2 kept", "agrees", 0), ("1", "unknown", 2)])
@pytest.mark.usefixtures("forked_simulations")
def test_the_exit_code_and_json_have_the_verdict(capsys, arguments, verdict, code):
    Path("train.py").write_text(FILE)
    assert main([*COMMAND, "--json", "--", *arguments.split()]) == code
    assert json.loads(capsys.readouterr().out)["restart_check"]["verdict"] == verdict


@pytest.mark.usefixtures("forked_simulations")
def test_the_example_passes(capsys):
    example = Path(p2pfl.__file__).parents[1] / "examples/train.py"
    assert main(["simulate", str(example), "--nodes", "3", "--check-restart", "--", "--rounds", "4"]) == 0
    assert "has passed" in capsys.readouterr().out
