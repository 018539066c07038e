"""Trials in their folders and processes: where they stop, and how they go on."""

import os
import signal
from pathlib import Path
from typing import Any

import orjson
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.run_files import CHECKPOINT
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.course.tuning.record import Record
from p2pfl.course.tuning.worker import TrialDone, TrialFailed, TrialJob, TrialWorker, run_trial
from p2pfl.errors import ConfigError, CourseError
from p2pfl.learn.params import model_hash

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def tables(name: str = "fedavg", **more: Any) -> dict[str, Any]:
    course = {"name": name, "rounds": 5}
    return to_mapping(from_mapping({"course": course, "topology": {"n": 4}, "data": {"subsample": 0.1}, **more}))


@pytest.mark.parametrize("name", ["fedavg", "scaffold", "fedbuff", "dpsgd", "adpsgd"])
def test_a_trial_that_pauses_has_the_bytes_of_one_that_does_not(name: str, tmp_path: Path) -> None:
    course, told = tables(name), []
    folder = str(tmp_path / "trial")
    for rounds in (2, 4, 5):
        found = run_trial(TrialJob(course, folder, rounds, every=2), lambda done: told.append(done.round))
        assert len(found) == rounds
    assert told == [1, 2, 3, 4, 5], "no round is played twice"
    whole = simulate(prepare(from_mapping(course)), start=Checkpoint(RunTotals(every=2)))
    report = orjson.loads((tmp_path / "trial" / "report.json").read_bytes())
    assert (report["model_hash"], report["trace"]) == (model_hash(whole.params), whole.trace)
    assert found == whole.rounds


@pytest.mark.smoke
def test_what_was_played_before_the_process_was_ended_is_not_played_again(tmp_path: Path) -> None:
    task = TrialJob(tables(), str(tmp_path / "trial"), 2, every=2)
    found = run_trial(task, lambda done: None)
    assert run_trial(task, lambda done: pytest.fail("it is there")) == found


def test_a_trial_that_was_left_is_an_ordinary_run(tmp_path: Path) -> None:
    run_trial(TrialJob(tables(), str(tmp_path / "trial"), 2, every=2), lambda done: None)
    assert (tmp_path / "trial" / CHECKPOINT).exists()
    assert main(["simulate", str(tmp_path / "trial"), "--resume"]) == 0
    report = orjson.loads((tmp_path / "trial" / "report.json").read_bytes())
    assert report["rounds"] == 5


def heard(worker: TrialWorker) -> list[int | TrialDone | TrialFailed]:
    answers = [worker.hear()]
    while isinstance(answers[-1], int):
        answers.append(worker.hear())
    return answers


@pytest.mark.usefixtures("preloaded_workers")
def test_a_process_tells_each_round_and_survives_what_fails(tmp_path: Path) -> None:
    worker = TrialWorker()
    try:
        broken = tables(model={"name": "./nobody.py:Net"})
        worker.begin(TrialJob(broken, str(tmp_path / "broken"), 5, 0))
        (failed,) = heard(worker)
        assert isinstance(failed, TrialFailed)
        assert "there is no file nobody.py" in failed.reason
        worker.begin(TrialJob(tables(), str(tmp_path / "whole"), 5, 0))
        *told, played = heard(worker)
        assert told == [1, 2, 3, 4, 5]
        assert isinstance(played, TrialDone)
        assert len(played.rounds) == 5
    finally:
        worker.close()


def test_a_process_that_has_died_costs_its_trial_and_there_is_another(tmp_path: Path) -> None:
    worker = TrialWorker()
    try:
        os.kill(worker.pid, signal.SIGKILL)
        failed = worker.hear()
        assert isinstance(failed, TrialFailed)
        assert failed.reason == "its process died with exit code -9; check that there is enough memory"
        worker.begin(TrialJob(tables(), str(tmp_path / "whole"), 5, 0))
        assert isinstance(heard(worker)[-1], TrialDone)
    finally:
        worker.close()


@pytest.mark.smoke
def test_a_folder_stays_locked_while_a_process_may_write_to_it(tmp_path: Path) -> None:
    with Record(tmp_path, {}) as record:
        worker = TrialWorker(record.lock)
    try:
        with pytest.raises(ConfigError, match="in use"):
            Record(tmp_path, {})
    finally:
        worker.close()
    with Record(tmp_path, {}):
        pass


def test_a_process_ends_with_its_parent_though_there_are_others() -> None:
    """A pipe ends when nobody holds its near end any more: neither may a process that was started later."""
    first = TrialWorker()
    second = TrialWorker()
    try:
        os.kill(second.pid, signal.SIGSTOP)  # it keeps what it has inherited, and need not load torch for that
        first.pipe.close()
        first._process.join(30)
        assert first._process.exitcode == 0
    finally:
        second.close()


def test_a_trial_that_diverges_fails(tmp_path: Path) -> None:
    course = tables(train={"lr": 1e30}, model={"name": "mlp"})
    with pytest.raises(CourseError, match="diverged"):
        run_trial(TrialJob(course, str(tmp_path / "trial"), 5, every=0), lambda done: None)
