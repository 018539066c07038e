"""A search from its first step to the course file of the best."""

from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.course.config import Config, from_mapping, load_config
from p2pfl.course.tuning.halving import ladder
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record
from p2pfl.course.tuning.search import SearchPlan, TrialSearch
from p2pfl.course.tuning.worker import TrialWorker
from p2pfl.errors import ConfigError, CourseError
from p2pfl.rounds.stopping import Goal
from p2pfl.terminal.console import Display

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("preloaded_workers")]

RATES = (0.001, 0.01, 0.1, 0.3)


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def config(lr: float, **model: Any) -> Config[Any]:
    course = {"name": "fedavg", "rounds": 4}
    some = {"topology": {"n": 3}, "data": {"subsample": 0.2}, "model": model}
    return from_mapping({"course": course, "train": {"lr": lr}, **some})


def searched(folder: Path, workers: int, goal: Goal = Goal(), **model: Any) -> tuple[TrialSearch, Any]:  # noqa: B008 - frozen
    plan = SearchPlan([{"train.lr": lr} for lr in RATES], [ladder(4, 1, 4, 2)])
    variants = Variants(["train.lr=0.001..1"], lambda more: config(0.1, **model))
    players: list[TrialWorker] = []
    with Record(folder, {}) as record, Display(as_json=False, total=plan.rounds) as display:
        search = TrialSearch(plan, variants, goal, record, display)
        try:
            for _ in range(workers):
                players.append(TrialWorker(record.lock))
            return search, search.run(players)
        finally:
            for player in players:
                player.close()


@pytest.mark.parametrize("workers", [1, 3])
def test_the_best_go_on_and_the_very_best_is_a_course_file(tmp_path: Path, workers: int) -> None:
    search, best = searched(tmp_path, workers)
    assert sorted(search.record.findings) == [(1, 1), (2, 1), (3, 1), (3, 2), (4, 1), (4, 2), (4, 4)]
    assert (best.trial, best.round, best.settings) == (4, 4, {"train.lr": 0.3})
    assert load_config(tmp_path / "best.toml") == config(0.3)


def test_what_was_found_is_not_played_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, _ = searched(tmp_path, 1)
    told = capsys.readouterr().out
    lines = (tmp_path / "trials.jsonl").read_bytes().splitlines(keepends=True)
    (tmp_path / "trials.jsonl").write_bytes(b"".join(lines[:5]))
    again, _ = searched(tmp_path, 1)
    assert again.record.findings == first.record.findings
    assert capsys.readouterr().out == told
    assert (tmp_path / "trials.jsonl").read_bytes().splitlines(keepends=True) == lines


def test_where_every_trial_fails_it_says_why(tmp_path: Path) -> None:
    with pytest.raises(
        CourseError, match=r"every trial failed; the error of trial 1: model.name: there is no file nobody\.py"
    ):
        searched(tmp_path, 1, name="./nobody.py:Net")


def test_a_metric_that_no_round_tells_ends_it_at_once(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match="--metric is 'f1', which no round reports; choose one of accuracy, loss, train_"
    ):
        searched(tmp_path, 1, Goal("f1"))
    assert not (tmp_path / "trials.jsonl").read_bytes()
