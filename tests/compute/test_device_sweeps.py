"""`device=` of simulations, sweeps and searches. A sweep's workers are new interpreters that share the device."""

import json
import math
import multiprocessing
import os
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from multiprocessing.context import BaseContext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.cli.tune import tune_command
from p2pfl.compute.inline import Inline
from p2pfl.course.tuning import sweep_runs
from p2pfl.errors import ConfigError
from p2pfl.learn.training.accelerator import Accelerator
from tests.compute.test_device_workers import devices, fork_server
from tests.learn.pretend_device import BACKEND, DEVICE

__all__ = ["devices", "fork_server"]  # fixtures

pytestmark = pytest.mark.slow
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
GB = 10**9
STEP = 0.5


def stepped(params: Tensor) -> tuple[Tensor, int, float]:
    return params + STEP, 1, 0.5


def report_process(params: Tensor) -> tuple[Tensor, int, float]:
    return params + 1, 1, float(os.getpid())


@pytest.fixture
def started(fork_server: BaseContext, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The `sharers` of each worker. Any run counts as long, and the device has room for two workers."""
    sharers, worker = [], sweep_runs.WorkerProcess
    children = set(multiprocessing.active_children())
    monkeypatch.setattr(sweep_runs, "spawning", partial(nullcontext, fork_server))
    monkeypatch.setattr(sweep_runs, "_LONG_SECONDS", -1.0)
    monkeypatch.setattr(sweep_runs, "_START_SECONDS", -math.inf)
    monkeypatch.setattr(sweep_runs, "peak_ram_bytes", lambda: 0)
    monkeypatch.setattr(
        sweep_runs, "WorkerProcess", lambda how, serve: sharers.append(*serve.args) or worker(how, serve)
    )
    monkeypatch.setattr(BACKEND, "largest", 0)
    monkeypatch.setattr(BACKEND, "mem_get_info", lambda device: (3 * GB // 2, 2 * GB), raising=False)
    yield sharers
    assert set(multiprocessing.active_children()) <= children


def sweep(algorithms: Any = ("fedavg",), **more: Any) -> p2pfl.Sweep:
    usual = {"data": (X, Y), "model": "logistic", "rounds": 2, "seeds": [0, 1, 2], "workers": 8}
    return p2pfl.sweep({"topology": {"n": 3}}, algorithms=algorithms, **usual | more)


def reports(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in sorted(folder.rglob("report.json"))]


def test_workers_share_the_device_and_give_the_outcomes_of_the_cpu(
    started: list[int], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    algorithms, model = {"plain": "fedavg", "own": {"train.function": stepped}}, nn.Linear(4, 2)
    there = sweep(algorithms, model=model, seeds=[0, 1], device="pretend", folder=tmp_path / "runs")
    assert started == [10] * 3, "each of two has 750 MB, of which the driver takes 537"
    shares = [report["device_workers"][0]["memory_bytes"] for report in reports(tmp_path / "runs")]
    assert sorted(shares) == [0.09 * GB] * 3 + [2 * GB]
    assert "without workers" not in caplog.text
    here = sweep(algorithms, model=model, seeds=[0, 1], workers=1)
    assert there.frame().equals(here.frame())
    assert there.outcomes["plain"][1].module()(X).equal(here.outcomes["plain"][1].module()(X))
    # The device is no part of a course, so a folder goes on elsewhere, and says where each run was made.
    sweep(algorithms, model=model, seeds=[0, 1, 2], workers=1, folder=tmp_path / "runs")
    assert [report["device"] for report in reports(tmp_path / "runs")] == ["pretend:0", "pretend:0", "cpu"] * 2


def test_a_sweep_on_the_cpu_keeps_its_workers_on_a_host_with_a_device(started: list[int]) -> None:
    found = sweep({"own": {"train.function": report_process}})
    assert started == [1, 1]
    assert len({outcome.rounds[-1].metrics["train_loss"] for outcome in found.outcomes["own"].values()}) == 3


@pytest.mark.parametrize("obstacle", ["a global that was set", "a lambda", "code that cannot be checked"])
def test_code_that_would_differ_in_a_worker_runs_here(
    obstacle: str, started: list[int], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(globals(), "STEP", 2.0)
    functions = {"a lambda": lambda params: (params + STEP, 1, 0.5), "code that cannot be checked": looked_up}
    algorithms = {"own": {"train.function": functions.get(obstacle, stepped)}}
    found = sweep(algorithms, device="pretend")
    assert len(started) == (0 if obstacle in functions else 2)
    assert caplog.text.count("the sweep goes on without workers") == 1
    assert found.frame().equals(sweep(algorithms, workers=1).frame())


def looked_up(params: Tensor) -> tuple[Tensor, int, float]:
    return params + globals()["STEP"], 1, 0.5


@pytest.mark.parametrize(("free", "most", "count"), [(24, 16, 5), (24, 3, 3), (10, 16, 2), (4, 16, 0)])
def test_the_workers_fit_into_the_free_memory(
    free: int, most: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(BACKEND, "largest", 2 * GB)
    monkeypatch.setattr(BACKEND, "fraction", 1.0)
    monkeypatch.setattr(BACKEND, "mem_get_info", lambda device: (free * GB, 24 * GB), raising=False)
    workers, sharers = Accelerator(DEVICE).divided(most)
    assert workers == count
    if count:
        Accelerator(DEVICE, sharers)
        share = BACKEND.fraction * 24 * GB
        assert share > 2 * GB and count * (share + 2**29) <= free * GB


def test_a_full_device_gets_no_workers(started: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "mem_get_info", lambda device: (GB, 2 * GB), raising=False)
    assert len(sweep(device="pretend").frame()) == 6
    assert not started


def test_the_trials_of_a_search_share_the_device(
    fork_server: BaseContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.course.tuning.worker.spawning", partial(nullcontext, fork_server))
    options = "digits --course.rounds 1 --over train.lr=0.1,0.2 --scheduler grid --workers 2 --runs"
    command = [*options.split(), str(tmp_path / "runs"), "--compute.device"]
    with pytest.raises(ConfigError, match=r"--compute\.device is pretend:2"):
        tune_command([*command, "pretend:2"])
    assert tune_command([*command, "pretend"]) == 0
    assert [report["device_workers"][0]["memory_bytes"] for report in reports(tmp_path / "runs")] == [0.45 * GB] * 2


@pytest.mark.parametrize(("hidden", "is_used"), [(4, False), (20_000, True)])
def test_auto_takes_the_device_for_a_large_model(hidden: int, is_used: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.learn.training.accelerator._TYPES", ("pretend",))
    before, settings = BACKEND.operations, {"topology.n": 3, "model.hidden": [hidden]}
    p2pfl.simulate(data=(X, Y), model="mlp", rounds=1, settings=settings, device="auto")
    assert (BACKEND.operations > before) == is_used


def test_a_sweep_takes_none_for_the_cpu_as_a_simulation_does(tmp_path: Path) -> None:
    sweep(seeds=[0], workers=1, device=None, folder=tmp_path / "runs")
    assert [report["device"] for report in reports(tmp_path / "runs")] == ["cpu"]


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (partial(p2pfl.simulate, "digits", device="gpu"), "^device is 'gpu'"),
        (partial(p2pfl.simulate, "digits", device=torch.device("pretend", 2)), "^device is pretend:2"),
        (partial(p2pfl.simulate, "digits", Inline(), device="cpu"), "^device is given together with compute"),
        (partial(p2pfl.simulate, stepped, nodes=2, device="cpu"), "^device is for courses"),
        (partial(p2pfl.simulate, algorithm="statistics", device="pretend"), "^device is pretend, but statistics"),
        (partial(sweep, device="gpu"), "^device is 'gpu'"),
    ],
)
def test_a_device_that_would_have_no_effect_is_refused(call: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        call()
