"""A long round shows how far its trainings are, and a short one does not."""

import logging
import re
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.cli.main import main
from p2pfl.compute.job import FitJob
from p2pfl.compute.threads import Threads
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.progress import long_rounds
from p2pfl.data.dataset import Shard
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training import pulse
from p2pfl.terminal.console import Display

pytestmark = pytest.mark.slow
COURSE = "[course]\nname = 'fedavg'\nrounds = 2\n[topology]\nn = 3\n[train]\noptimizer = 'Adam'\n"


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second passes whenever a training looks at the clock."""
    ticks, clock = count(), SimpleNamespace(now=0)

    def advance() -> float:
        clock.now = next(ticks)
        return clock.now

    monkeypatch.setattr(pulse.PULSE, "handlers", [])  # a host that another test has abandoned may still listen
    monkeypatch.setattr(pulse.PULSE, "propagate", True)
    monkeypatch.setattr(pulse, "time", SimpleNamespace(monotonic=advance))
    monkeypatch.setattr(long_rounds, "time", SimpleNamespace(monotonic=lambda: clock.now))


def job(**train: object) -> FitJob:
    digits = load_dataset(DataSpec())
    model = build_model(ModelSpec(), digits, 0)
    return FitJob(model.initial, model, Shard(digits, digits.train_indices[:95]), TrainSpec(**train), 0, 4)


def simulated(folder: Path, *options: str) -> None:
    (folder / "course.toml").write_text(COURSE)
    assert main(["simulate", str(folder / "course.toml"), "--runs", str(folder), "--run", "run", *options]) == 0


@pytest.mark.usefixtures("slow")
@pytest.mark.parametrize(
    "train", [{}, {"tier": "plain", "repeat": 2}, {"accumulate": 3}, {"accumulate": 4, "steps": 15, "drop_last": True}]
)
def test_the_reported_total_is_the_number_of_steps(train: dict[str, object], caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("DEBUG", pulse.PULSE.name):
        steps = job(batch_size=10, epochs=2, **train)().steps
    assert [record.beat for record in caplog.records] == [(4, "step", at + 1, steps) for at in range(steps)]


@pytest.mark.usefixtures("slow")
def test_lines_begin_after_ten_seconds_and_get_rarer(capsys: pytest.CaptureFixture[str]) -> None:
    with long_rounds.showing_long_rounds(Display(as_json=False, total=1)):
        job(steps=210)()
    assert re.findall(r"round 5 after (\d+) s", capsys.readouterr().out) == ["10", "20", "40", "80", "140", "200"]


@pytest.mark.smoke
@pytest.mark.usefixtures("slow")
def test_the_last_display_restores_the_logger_beside_a_handler_of_the_application() -> None:
    pulse.PULSE.addHandler(own := logging.NullHandler())
    display = Display(as_json=False, total=1)
    with long_rounds.showing_long_rounds(display):
        with long_rounds.showing_long_rounds(display):
            pass
        assert not pulse.PULSE.propagate
    assert (pulse.PULSE.handlers, pulse.PULSE.propagate, pulse.PULSE.level) == ([own], True, logging.NOTSET)


@pytest.mark.usefixtures("slow")
def test_a_simulation_shows_the_training_and_its_step(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    simulated(tmp_path)
    for text in (capsys.readouterr().out, (tmp_path / "run" / "log.txt").read_text()):
        assert re.search(r"round 1 after 10 s: training 1 of 2, step \d+ of 23", text)
        assert re.search(r"round 2 after 40 s: training 2 of 2, step \d+ of 23", text)


@pytest.mark.usefixtures("slow")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_worker_processes_show_their_steps_but_keep_json_clean(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    simulated(tmp_path, "--compute", "processes", "--compute.workers", "1")
    assert re.search(r"step \d+ of 23 \(worker process \d+\)", capfd.readouterr().out)
    simulated(tmp_path, "--compute", "processes", "--compute.workers", "1", "--json")
    assert all(line.startswith("{") for line in capfd.readouterr().out.splitlines())


@pytest.mark.usefixtures("slow")
def test_the_trainings_of_the_verdict_are_no_rounds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    simulated(tmp_path, "--compare-alone", "always")
    _, after = capsys.readouterr().out.split("the course ended")
    assert set(re.findall(r"(.*) after \d+ s: ", after)) == {"comparison with training alone"}


def test_short_rounds_show_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    simulated(tmp_path, "--data.subsample", "0.1")
    assert " s: " not in capsys.readouterr().out


@pytest.mark.sockets
@pytest.mark.usefixtures("slow")
async def test_a_host_shows_the_steps_of_its_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    compute = Threads()
    async with NodeProcess(ProcessOptions(runs=tmp_path, listen=(":0",), identity=tmp_path / "key")).up():
        await compute.run(job(steps=15))
    await compute.close()
    assert "round 5 after 10 s: step 11 of 15" in capsys.readouterr().out


@pytest.mark.usefixtures("slow")
def test_a_round_of_very_many_clients_counts_their_replies(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.rounds.server.aggregation.AT_ONCE", 1)
    monkeypatch.setattr("p2pfl.rounds.server.clients.AT_ONCE", 1)
    many = "--topology.n 201 --partition.scheme bootstrap --partition.examples-per-client 2 --course.evaluate clients"
    simulated(tmp_path, *many.split(), "--course.rounds", "1", "--train.optimizer", "sgd")
    lines = re.findall(r"round 1 after \d+ s: (\w+) (\d+) of 200$", capsys.readouterr().out, re.MULTILINE)
    replies = [(unit == "evaluation", int(number)) for unit, number in lines if unit != "training"]
    assert {evaluating for evaluating, _ in replies} == {False, True}
    assert replies == sorted(set(replies))
