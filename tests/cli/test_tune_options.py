"""What options of `p2pfl tune` ask for, and what they say of it."""

from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.tune_options import TuneOptions, plan, warnings_of
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.tuning.halving import Rung
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.search import SearchPlan
from p2pfl.errors import ConfigError
from p2pfl.rounds.stopping import Goal

FILE = Path("runs")


def config(**course: object) -> Config[Any]:
    return from_mapping({"course": {"name": "fedavg", "rounds": 27, **course}})


def planned(*over: str, **options: Any) -> SearchPlan:
    given = config()
    return plan(TuneOptions(given, over, **options), Variants(over or ["train.lr=0.1..1"], lambda more: given))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "lines", "rounds"),
    [
        ({}, ["trials: 20 to round 27"], 540),
        ({"trials": 3}, ["trials: 3 to round 27"], 81),
        ({"scheduler": "halving"}, ["trials: 20 to round 3, 6 to round 9, 2 to round 27"], 60 + 36 + 36),
        ({"scheduler": "halving", "rounds": 5}, ["trials: 20 to round 5, 6 to round 15, 2 to round 27"], 100 + 60 + 24),
        ({"scheduler": "halving", "trials": 4, "eta": 2}, ["trials: 4 to round 7, 2 to round 14, 1 to round 27"], 55),
        ({"scheduler": "hyperband", "rounds": 9}, ["trials: 3 to round 9, 1 to round 27", "trials: 2 to round 27"], 99),
        ({"scheduler": "bohb", "rounds": 9}, ["trials: 3 to round 9, 1 to round 27", "trials: 2 to round 27"], 99),
    ],
)
def test_what_is_tried_and_for_how_long(options: dict[str, Any], lines: list[str], rounds: int) -> None:
    found = planned(**options)
    assert list(found.lines()) == lines
    assert found.rounds == rounds
    assert len(found.points) == sum(rungs[0].trials for rungs in found.ladders)


@pytest.mark.smoke
def test_the_schedulers_that_learn_have_their_guides() -> None:
    guides = {name: type(planned(scheduler=name).guide).__name__ for name in ("gp", "forest", "bohb", "hyperband")}
    assert guides == {"gp": "GaussianProcessGuide", "forest": "ForestGuide", "bohb": "Tpe", "hyperband": "NoneType"}


def test_a_grid_has_no_trial_twice() -> None:
    found = planned("train.lr=0.1,1,0.1", "train.epochs=1,2", scheduler="grid")
    assert found.ladders == [[Rung(4, 27)]]
    assert len(found.points) == 4


def test_more_trials_of_a_random_search_begin_with_those_of_fewer() -> None:
    assert planned(trials=9).points[:4] == planned(trials=4).points


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"scheduler": "sha"}, "--scheduler is 'sha'; it must be one of random, grid, tpe, gp, forest, halving"),
        ({"trials": -1}, "--trials is -1"),
        ({"eta": 1}, "--eta is 1; it must be at least 2"),
        ({"workers": 0}, "--workers is 0; it must be at least 1"),
        ({"best": "most"}, "--best is 'most'; it must be one of auto, highest, lowest"),
        ({"scheduler": "grid", "trials": 3}, "--trials does not go with --scheduler grid"),
        ({"rounds": 3}, "--rounds is for --scheduler halving, hyperband and bohb"),
    ],
)
def test_what_does_not_go_together(options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError) as caught:
        TuneOptions(config(), **options)
    assert sentence in str(caught.value)


def test_trials_are_judged_as_the_course_judges_its_models() -> None:
    course = config(best_by="loss", best_is="highest")
    assert TuneOptions(course).goal == Goal("loss", "highest")
    assert TuneOptions(course, metric="accuracy", best="lowest").goal == Goal("accuracy", "lowest")
    assert TuneOptions(from_mapping({"course": {"name": "dpsgd"}})).goal == Goal()


@pytest.mark.parametrize(
    ("course", "partition", "by", "word"),
    [
        ({}, {}, "", "compared on the test data"),
        ({"evaluate": "both"}, {"holdout": 0.2}, "", "compared on the test data"),
        ({"evaluate": "both"}, {"holdout": 0.2}, "client_accuracy", ""),
        ({"evaluate": "clients"}, {"holdout": 0.2}, "", ""),
        ({"evaluate": "clients"}, {}, "", "compared on the test data"),
        ({"finetune_epochs": 1}, {"holdout": 0.2}, "client_accuracy", "compared by the global model"),
        (
            {"evaluate": "clients"},
            {"holdout": 0.2, "consistent": True},
            "client_test_loss",
            "compared on the test data",
        ),
    ],
)
def test_who_tunes_on_the_test_part_is_told(
    course: dict[str, object], partition: dict[str, object], by: str, word: str
) -> None:
    given = from_mapping({"course": {"name": "fedavg", **course}, "partition": partition})
    found = list(warnings_of(given, Goal(by)))
    assert len(found) == bool(word)
    assert word in "".join(found)
