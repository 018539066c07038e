"""Workers train whatever their parent has done: used a device, polars, OpenMP, or a model in another thread."""

import asyncio
import subprocess
import sys
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import polars as pl
import pytest
import torch
from torch import Tensor, nn

from p2pfl.compute.fork_safety import PolarsSearch, can_fork
from p2pfl.compute.job import FitJob
from p2pfl.compute.processes import Processes, available_cpus
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks import Task
from tests.compute.kit import fit_job
from tests.learn.pretend_device import BACKEND
from tests.learn.pretend_plugin import python_path
from tests.preloaded import PRODUCT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


async def trains_as_here(compute: Processes, job: FitJob) -> bool:
    try:
        return torch.equal((await compute.run(job)).params, job().params)
    finally:
        await compute.close()


@pytest.mark.parametrize("host", ["with a device", "macOS"])
async def test_workers_train_where_a_fork_cannot(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    job = replace(fit_job(), spec=TrainSpec(optimizer="Adam"))
    if host == "macOS":
        monkeypatch.setattr("p2pfl.compute.fork_safety.sys", type("sys", (), {"platform": "darwin"}))
        for name in "fork", "memfd_create", "sched_getaffinity":
            monkeypatch.delattr(f"os.{name}", raising=False)
        assert available_cpus() >= 1
    compute = Processes(1)
    monkeypatch.setattr(BACKEND, "present", host != "macOS")
    job()
    compute.start([job.model])
    assert await trains_as_here(compute, job)


def test_workers_are_no_forks_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert can_fork()
    monkeypatch.setattr("p2pfl.compute.fork_safety._MAPS", tmp_path / "missing")
    assert not can_fork()


UNGUARDED = """
import asyncio, dataclasses, os, signal, multiprocessing, torch
from p2pfl.compute.processes import Processes
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks import Task
from tests.compute.kit import fit_job

print("began", flush=True)
job = dataclasses.replace(fit_job(), spec=TrainSpec(optimizer="Adam"))
expected, compute = job().params, Processes(1)
for _ in range(2):
    assert torch.equal(asyncio.run(compute.run(job)).params, expected)
    (worker,) = multiprocessing.active_children()
    os.kill(worker.pid, signal.SIGKILL)

def loss(outputs, targets):
    return outputs.mean()

for each in loss, lambda outputs, _: outputs.mean():
    model = dataclasses.replace(job.model, task=Task(each))
    print(type(asyncio.run(compute.run_all([dataclasses.replace(job, model=model)]))[0]).__name__)
"""


def output_of(script: str, folder: Path) -> list[str]:
    (folder / "script.py").write_text(script)
    done = subprocess.run(
        [sys.executable, folder / "script.py"], capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.parametrize(
    ("device", "outcome"),
    [pytest.param(False, "FitResult", marks=pytest.mark.preloaded(*PRODUCT)), (True, "Unsendable")],
)  # only a new Python finds the plugin
def test_a_script_without_a_guard_runs_once(
    device: bool, outcome: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path) if device else str(Path(__file__).parents[2]))
    assert output_of(UNGUARDED, tmp_path) == ["began", outcome, outcome]


def grouped() -> int:
    return len(pl.DataFrame({"a": [1, 2, 1]}).lazy().group_by("a").len().collect())


def imports_it(outputs: Tensor, _: Tensor) -> Tensor:
    import polars

    return outputs.mean() * len(polars.Series([1]))


def scaled(by: Any, outputs: Tensor, _: Tensor) -> Tensor:
    return outputs.mean() * len(by)


class Grouping(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) * grouped()


def with_loss(loss: Any) -> FitJob:
    job = fit_job()
    return replace(job, model=replace(job.model, task=Task(loss)))


def grouping_job() -> FitJob:
    job = fit_job()
    model = Model.of(Grouping(2, 3), nn.functional.cross_entropy, *job.shard.dataset.batch(torch.arange(4)))
    return replace(job, model=model, params=model.initial)


@pytest.mark.smoke
def test_polars_is_found_only_in_jobs_that_can_reach_it(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "from polars import read_csv\ndef reads(params):\n    read_csv('a')\ndef other(params):\n    pass\n"
    )
    reads, other = (replace(fit_job(), spec=TrainSpec(function=f"{tmp_path}/mine.py:{f}")) for f in ("reads", "other"))
    frame, search = pl.Series([1]), PolarsSearch()
    losses = imports_it, partial(scaled, frame), lambda outputs, y: scaled(frame, outputs, y)
    assert all(search.finds([job]) for job in (grouping_job(), reads, *map(with_loss, losses)))
    assert not search.finds([fit_job(), other, with_loss(partial(scaled, [1]))])


async def test_a_job_may_use_polars_after_its_parent() -> None:
    assert await trains_as_here(Processes(1), grouping_job())


async def test_a_closure_over_polars_is_forked_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    frame = pl.Series([1])
    assert await trains_as_here(Processes(1), with_loss(lambda outputs, y: scaled(frame, outputs, y)))
    assert sum("polars" in record.getMessage() for record in caplog.records) == 1


OPENMP = """
import asyncio, dataclasses, torch
from sklearn.utils._openmp_helpers import _openmp_effective_n_threads as threads
from p2pfl.compute.processes import Processes
from p2pfl.learn.specs import TrainSpec
from tests.compute.kit import fit_job

def fit(params):
    return params, threads(), 0.0

job = dataclasses.replace(fit_job(), spec=TrainSpec(function="__main__:fit"))
print(threads(), asyncio.run(Processes(1).run(job)).num_examples)
"""


def test_openmp_has_one_thread_in_a_fork(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("sklearn")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    assert output_of(OPENMP, tmp_path)[1] == "1"


@pytest.mark.sockets(patient=True)
async def test_a_fork_waits_for_a_thread_that_uses_the_model() -> None:
    job, using = replace(fit_job(), spec=TrainSpec(tier="plain")), threading.Event()

    def use() -> None:
        with job.model.using(job.params.clone(), training=True):
            using.set()
            threading.Event().wait(0.3)

    threading.Thread(target=use).start()
    using.wait()
    async with asyncio.timeout(60):
        assert await trains_as_here(Processes(1), job)
