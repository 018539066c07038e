"""The guides of `gp`, `forest` and `bohb`."""

import sys
from pathlib import Path
from statistics import median

import pytest

from p2pfl.course.config import from_mapping
from p2pfl.course.tuning.forest import ForestGuide
from p2pfl.course.tuning.halving import Rung
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record
from p2pfl.course.tuning.search import SearchPlan, TrialSearch
from p2pfl.course.tuning.space import Choices, Range
from p2pfl.course.tuning.tpe import GaussianProcessGuide, Tpe
from p2pfl.course.tuning.worker import TrialDone
from p2pfl.errors import MissingPackage
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round
from p2pfl.terminal.console import Display
from tests.benchmarks.tuning import least_branin

pytestmark = pytest.mark.slow
SPACE = {"lr": Range(0.001, 1.0), "hidden": Choices(([], [32]))}


@pytest.mark.parametrize("kind", [GaussianProcessGuide, ForestGuide])
def test_a_guide_proposes_near_the_best_and_repeats_itself(kind):
    rates = [10 ** (-n / 4) for n in range(13)]
    told = [({"lr": lr, "hidden": [32]}, None if n == 0 else -abs(n - 8.0)) for n, lr in enumerate(rates)]
    told += [({"lr": lr, "hidden": []}, -9.0) for lr in rates[::2]] + [({"hidden": []}, -9.0)]
    point = kind(SPACE, 0).propose(22, told)
    assert 0.004 < point["lr"] < 0.025 and point["hidden"] == [32]
    assert point == kind(SPACE, 0).propose(22, told)


def test_guides_find_the_minimum_of_branin():
    assert least_branin("gp", 0) < 0.45
    assert median(least_branin("forest", seed) for seed in range(5)) < median(
        least_branin("random", seed) for seed in range(5)
    )


@pytest.mark.smoke
@pytest.mark.parametrize(("kind", "module"), [(GaussianProcessGuide, "optuna"), (ForestGuide, "sklearn.ensemble")])
def test_a_missing_package_is_named(kind, module, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(MissingPackage, match=r"--scheduler (gp|forest)"):
        kind(SPACE, 0)


class Recording:
    """A guide whose proposals differ each time, and show the rung that they come from."""

    def __init__(self):
        self.asked = {}

    def propose(self, trial, told):
        self.asked[trial] = len(told)
        return {"train.lr": 0.5 + len(self.asked) / 1000}


def steps_of(folder: Path, guide: Recording, most: int):
    """Run at most so many steps of two brackets, and ask for one more. Higher rates are better."""
    plan = SearchPlan([{"train.lr": 0.1}] * 12, [(Rung(9, 1), Rung(4, 2)), (Rung(3, 2), Rung(1, 4))], guide)
    variants = Variants(["train.lr=0.1..1"], lambda more: from_mapping({"course": {"name": "fedavg", "rounds": 4}}))
    steps = []
    with Record(folder, {}) as record, Display(as_json=True, total=1) as display:
        search = TrialSearch(plan, variants, Goal(), record, display)
        while (step := search.ask()) is not None:
            steps.append((step.trial, step.rounds, lr := search.config(step).train.lr))
            if len(steps) > most:
                break
            search.tell(step, TrialDone([Round(step.rounds, 0.0, 0, 1, {"accuracy": lr})]))
    return steps


@pytest.mark.smoke
def test_bohb_learns_from_the_highest_full_rung_and_leaves_every_third_trial_random(tmp_path):
    steps = steps_of(tmp_path, guide := Recording(), 99)
    assert guide.asked == {5: 4, 7: 6, 8: 7, 10: 4, 11: 5}
    assert steps[-1] == (11, 4, 0.505), "a promoted trial keeps its proposal"


def test_bohb_uses_few_results():
    told = [({"lr": lr, "hidden": []}, -lr) for lr in (0.001, 0.1, 0.2, 0.5, 1.0)]
    assert median(Tpe(SPACE, 0, "bohb").propose(trial, told)["lr"] for trial in range(9)) < 0.01


def test_a_resumed_search_keeps_its_proposals(tmp_path):
    first = steps_of(tmp_path, Recording(), 7)
    second = steps_of(tmp_path, Recording(), 99)
    assert first[-1] == second[0] == (8, 1, 0.503)
    assert (7, 2, 0.502) in second
