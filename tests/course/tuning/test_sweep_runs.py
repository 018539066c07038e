"""A sweep in workers gives what one process gives, and leaves no process behind."""

import asyncio
import math
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress

import polars as pl
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.course.tuning import sweep_runs
from p2pfl.errors import ComputeError, ConfigError
from p2pfl.system import capacity

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has workers")]
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
HERE = os.getpid()


@pytest.fixture(autouse=True)
def forked(monkeypatch):
    """The names of the runs that were given to workers. The first one counts as long."""
    names, worker = [], sweep_runs.WorkerProcess
    children = set(multiprocessing.active_children())
    monkeypatch.setattr(sweep_runs, "_LONG_SECONDS", -math.inf)
    monkeypatch.setattr(sweep_runs, "available_cpus", lambda: 2)
    monkeypatch.setattr(sweep_runs, "peak_ram_bytes", lambda: 0)  # that of earlier tests would count
    monkeypatch.setattr(
        sweep_runs, "WorkerProcess", lambda fork, serve: names.append(serve.args[0].name) or worker(fork, serve)
    )
    for library in ("jax", "tensorflow"):
        monkeypatch.delitem(sys.modules, library, raising=False)
    yield names
    assert set(multiprocessing.active_children()) <= children


def sweep(algorithms=("fedavg",), **more):
    usual = {"data": (X, Y), "model": "logistic", "rounds": 2, "seeds": [0, 1, 2]}
    return p2pfl.sweep({"topology": {"n": 3}}, algorithms=algorithms, **usual | more)


def files(folder):
    timed = ("report.json", "log.txt", "trials.jsonl")  # the last has the order in which runs have ended
    found = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder): path.name in timed or path.read_bytes() for path in found}


def test_workers_give_the_same_outcomes_notes_and_folders(tmp_path, forked, caplog):
    class Local(nn.Linear):
        def __init__(self):
            super().__init__(4, 2)

    step = 0.1
    algorithms = {
        "gossip": {"course.name": "dpsgd", "topology.family": "ring"},
        "closure": {"train.function": lambda params: (params + step * torch.rand_like(params), 1, 0.5)},
        "diverges": {"train.function": lambda params: (params * math.nan, 1, 0.5)},
        "personal": "ditto",
    }
    alone = sweep(algorithms, model=Local, folder=tmp_path / "alone", workers=1)
    notes = caplog.messages
    assert not forked and any("diverges, seed 1" in note for note in notes)
    for is_stored in (False, True):
        caplog.clear()
        shared = sweep(algorithms, model=Local, folder=tmp_path / "shared")
        assert len(forked) == 11
        assert shared.frame().equals(alone.frame())
        assert shared.outcomes["personal"][1].module(1)(X).equal(alone.outcomes["personal"][1].module(1)(X))
        assert is_stored or caplog.messages == notes
    assert files(tmp_path / "shared") == files(tmp_path / "alone")


@pytest.mark.parametrize("function", [lambda params: 1 / 0, "./missing.py:fit"])
def test_an_error_is_that_of_one_process(function):
    errors = []
    for workers in (1, 3):
        with pytest.raises((ComputeError, ConfigError, ZeroDivisionError)) as raised:
            sweep(
                {"good": "fedavg", "bad": {"train.function": function}, "later": "fedavg"}, seeds=[0], workers=workers
            )
        error = raised.value
        errors.append((type(error), str(error), error.__notes__, type(error.__cause__), repr(error.finished)))
    assert errors[0] == errors[1]


def test_the_run_of_a_dead_worker_is_made_here(forked):
    def fit(params):
        if os.getpid() != HERE:
            os.kill(os.getpid(), signal.SIGKILL)
        return params + 1, 1, 0.5

    algorithms = {"dies": {"train.function": fit}}
    assert sweep(algorithms).frame().equals(sweep(algorithms, workers=1).frame())
    assert len(forked) == 2


def test_ctrl_c_ends_the_workers(forked, ctrl_c, tmp_path):
    def fit(params):
        if os.getpid() != HERE:
            with suppress(FileExistsError):
                (tmp_path / "sent").mkdir()  # only one worker can
                time.sleep(0.5)  # until the other has started
                os.kill(HERE, signal.SIGINT)
            time.sleep(100)
        return params, 1, 0.5

    with pytest.raises(KeyboardInterrupt):
        sweep({"slow": {"train.function": fit}})
    assert forked


def test_a_sweep_can_be_awaited_and_shows_its_progress(forked, capsys, monkeypatch):
    async def cell():
        return await sweep()

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert asyncio.run(cell()).frame().equals(sweep(workers=1).frame())
    assert len(forked) == 2
    assert "1 of 3 runs are done; round 2 of 2" in capsys.readouterr().err


@pytest.mark.parametrize("obstacle", ["short runs", "memory", "slow start", "polars"])
def test_a_sweep_stays_in_its_process(obstacle, forked, monkeypatch):
    algorithms = ["fedavg"]
    if obstacle == "short runs":
        monkeypatch.setattr(sweep_runs, "_LONG_SECONDS", 100)
    elif obstacle == "memory":
        monkeypatch.setattr(sweep_runs, "peak_ram_bytes", lambda: 2 * capacity.ram_bytes())
    elif obstacle == "slow start":  # A host with a device needs new interpreters.
        monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    else:
        algorithms = {"own": {"train.function": lambda params: (params + pl.Series([1]).sum(), 1, 0.5)}}
    assert len(sweep(algorithms).frame()) == 6
    assert not forked


@pytest.mark.parametrize(("free_runs", "together"), [(1.5, 1), (2.5, 2)])
def test_workers_stay_within_the_free_memory(free_runs, together, monkeypatch):
    counts, hear = [], sweep_runs.RunPool._hear
    monkeypatch.setattr(sweep_runs, "peak_ram_bytes", lambda: 10**13)
    monkeypatch.setattr(sweep_runs, "free_ram_bytes", lambda: free_runs * 10**13)
    monkeypatch.setattr(
        sweep_runs.RunPool, "_hear", lambda pool, run: counts.append(len(pool._running)) or hear(pool, run)
    )
    sweep(seeds=range(4), workers=3)
    assert max(counts) == together


def test_workers_must_be_a_count():
    with pytest.raises(ConfigError, match="workers"):
        sweep(workers=-1)


def test_free_memory_is_within_the_limit_of_a_container(tmp_path, monkeypatch):
    monkeypatch.setattr(capacity, "_GROUPS", tmp_path)
    for name, text in {"max": "1000", "current": "700", "stat": "anon 500\ninactive_file 150"}.items():
        (tmp_path / f"memory.{name}").write_text(text)
    assert capacity.free_ram_bytes() == 450
