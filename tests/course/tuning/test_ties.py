"""A search says so if accuracy cannot tell its trials apart, and names options that can."""

import re
from pathlib import Path

import numpy as np
import pytest

from p2pfl.cli.tune_options import TuneOptions
from p2pfl.course.build import prepare
from p2pfl.course.options import parse_options
from p2pfl.course.simulation.run import simulate
from p2pfl.course.tuning.halving import Rung
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record, TrialResult
from p2pfl.course.tuning.search import SearchPlan, TrialSearch, _tie_note
from p2pfl.course.tuning.worker import TrialDone
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round
from p2pfl.terminal.console import Display


@pytest.mark.parametrize(
    ("values", "by", "is_noted"),
    [
        ((0.95, 0.95, 0.9, 0.8, 0.7), "", True),
        ((0.96, 0.95, 0.95), "accuracy", True),
        ((0.96, 0.95, 0.9, 0.1, 0.1), "", False),
        ((0.95,), "", False),
        ((0.95, 0.95), "loss", False),
    ],
)
def test_only_ties_that_decide_are_noted(values: tuple[float, ...], by: str, is_noted: bool) -> None:
    ranked = [TrialResult(at, 1, {}, value, {"accuracy": value, "loss": 1.0}) for at, value in enumerate(values)]
    assert bool(_tie_note(ranked, Goal(by))) == is_noted


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", "--course.evaluate clients --partition.holdout 0.3"])
def test_the_options_of_the_note_break_the_tie(more: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    x = np.random.default_rng(0).normal(size=(600, 3))
    ill = x[:, 0] + 2 * x[:, 2] > 3.3
    (tmp_path / "t.csv").write_text(
        "a,b,ill\n" + "".join(f"{a},{b},{y:d}\n" for (a, b, _), y in zip(x, ill.tolist(), strict=True))
    )
    options = f"--label ill --partition.scheme iid --topology.n 3 --course.rounds 2 --over train.lr=0.1,0.5 {more}"
    command = ["digits", "--data", str(tmp_path / "t.csv"), *options.split()]
    searched(tmp_path / "usual", command)
    advice = re.findall(r"(?:--metrics\.own auc )?--metric \w+", capsys.readouterr().out)
    assert len(advice) == 2
    for option, pick in zip(advice, (max, min), strict=True):
        name = option.split()[-1]
        best, trials = searched(tmp_path / name, [*command, *option.split()])
        values = {each.metrics[name] for each in trials}
        assert len(values) == 2 and best.metrics[name] == pick(values)
        assert "note:" not in capsys.readouterr().out


def test_trials_with_personal_models_are_ranked_by_those(tmp_path: Path) -> None:
    options = parse_options(TuneOptions, ["digits", "--course.name", "ditto", "--over", "course.pull=10,0.1"], "tune")
    variants = Variants(options.over, lambda more: options.config)
    plan = SearchPlan([{"course.pull": 10.0}, {"course.pull": 0.1}], [[Rung(trials=2, rounds=1)]])
    with Record(tmp_path, {}) as record, Display(as_json=False, total=plan.rounds) as display:
        # An earlier release has judged the first trial by the common model.
        record.add(TrialResult(1, 1, plan.points[0], 0.9, {"accuracy": 0.9, "client_accuracy": 0.5}))
        search = TrialSearch(plan, variants, options.goal, record, display)
        step = search.ask()
        assert step is not None
        search.tell(step, TrialDone([Round(1, 0.0, 0, 1, {"accuracy": 0.4, "client_accuracy": 0.7})]))
        assert (search.best().trial, search.best().merit) == (2, 0.7)


def searched(folder: Path, arguments: list[str]) -> tuple[TrialResult, list[TrialResult]]:
    """The best of two trials, and both. They run in this process."""
    options = parse_options(TuneOptions, arguments, "p2pfl tune")
    variants = Variants(options.over, lambda more: options.config)
    plan = SearchPlan([{"train.lr": 0.1}, {"train.lr": 0.5}], [[Rung(trials=2, rounds=2)]])
    with Record(folder, {}) as record, Display(as_json=False, total=plan.rounds) as display:
        search = TrialSearch(plan, variants, options.goal, record, display)
        while (step := search.ask()) is not None:
            search.tell(step, TrialDone(simulate(prepare(search.config(step))).rounds))
        return search.best(), list(record.findings.values())
