"""Workers on this host: what they share, what they survive, and that they leave nothing behind."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.aggregators.mean import WeightedMean
from p2pfl.cli.simulate import simulate_command
from p2pfl.compute import worker_pool
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.compute.processes import Processes, available_cpus
from p2pfl.compute.shared_memory import SharedMemoryPool
from p2pfl.compute.spawned import DeviceProcesses
from p2pfl.course.config import from_mapping
from p2pfl.data.dataset import Shard
from p2pfl.data.shift import Shift
from p2pfl.errors import ComputeError, ConfigError
from p2pfl.learn import model as module
from p2pfl.learn.model import Model
from p2pfl.learn.params import as_buffer, from_buffer
from p2pfl.learn.specs import TrainSpec
from p2pfl.sim.backlog import Backlog
from p2pfl.sim.devices import Device, DeviceSpec
from tests.compute.kit import Call, blobs, check_compute, fit_job

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


@check_compute
async def test_conformance(check):
    await check(lambda: Processes(2))


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def pids(compute: Processes) -> list[int | None]:
    return [worker.pid for worker in compute._forks._workers]


def jobs_of_one_model(count: int) -> list[FitJob]:
    first = fit_job()
    return [
        replace(first, seed=seed, shard=Shard(first.shard.dataset, first.shard.indices[: 3 + seed]))
        for seed in range(count)
    ]


async def test_many_jobs_give_the_bytes_of_inline():
    compute, jobs = Processes(2), jobs_of_one_model(20)
    drifting = replace(jobs[3], drift=torch.full_like(jobs[3].params, 0.01), spec=TrainSpec(momentum=0.9, proximal=0.1))
    begun = replace(jobs[5], spec=TrainSpec(optimizer="AdamW", lr=0.01), memory=torch.empty(0))
    gone_on = replace(begun, memory=begun().memory)
    idle = replace(begun, shard=replace(begun.shard, indices=begun.shard.indices[:0]))
    rolling = replace(jobs[6], spec=TrainSpec(momentum=0.5), memory=torch.full_like(jobs[6].params, 0.1))
    shifted = replace(jobs[4], shard=replace(jobs[4].shard, shift=Shift("noise", 0.5, 3)))
    evaluation = EvaluateJob(jobs[0].params, jobs[0].model, shifted.shard)
    everything = [*jobs, drifting, evaluation, shifted, begun, gone_on, idle, rolling]
    for _ in range(2):
        for found, job in zip(await compute.run_all(everything), everything, strict=True):
            alone = job()
            if isinstance(job, EvaluateJob):
                assert found == alone
            else:
                assert torch.equal(found.params, alone.params)
                assert (found.memory is None) == (alone.memory is None) == (job.memory is None)
                assert job.memory is None or torch.equal(found.memory, alone.memory)
                assert (found.steps, found.num_examples) == (alone.steps, alone.num_examples)
                assert found.loss == alone.loss or not found.steps
    await compute.close()


async def test_results_stay_when_the_memory_is_used_again():
    compute, jobs = Processes(1), jobs_of_one_model(2)
    (first,) = await compute.run_all(jobs[:1])
    kept = first.params.clone()
    await compute.run_all(jobs[1:])
    assert torch.equal(first.params, kept)
    await compute.close()


async def test_workers_are_started_once_and_anew_only_for_what_they_do_not_know():
    compute = Processes(2)
    await compute.run_all(jobs_of_one_model(4)[:0])
    assert pids(compute) == [None, None], "nothing was to be done yet"
    jobs = jobs_of_one_model(4)
    compute.start([jobs[0].model, jobs[0].shard.dataset])
    first = pids(compute)
    await asyncio.wait([asyncio.create_task(compute.run(job)) for job in jobs])
    assert pids(compute) == first
    other = fit_job()
    await asyncio.wait([asyncio.create_task(compute.run(job)) for job in (other, other)])
    second = pids(compute)
    assert not set(second) & set(first)
    await asyncio.wait([asyncio.create_task(compute.run(job)) for job in (other, *jobs, other)])
    assert pids(compute) == second
    await compute.close()
    assert not any(map(alive, first + second))


async def test_a_vector_that_jobs_share_is_put_into_shared_memory_once(monkeypatch):
    compute, jobs, copied = Processes(2), jobs_of_one_model(9), []
    copy = SharedMemoryPool.copy

    def counted(arena, vector):
        found = copy(arena, vector)
        copied.append(found is not vector and vector.is_floating_point())  # the others are numbers of rows
        return found

    monkeypatch.setattr(SharedMemoryPool, "copy", counted)
    monkeypatch.setattr("p2pfl.compute.worker_pool._GRAIN", 0)
    await compute.run_all(jobs)
    assert sum(copied) == 1
    copied.clear()
    await compute.run_all(jobs[:5])
    assert sum(copied) == 0, "the next part of a round has what the first had"
    jobs[0].params.mul_(2)
    [one, *_] = await compute.run_all(jobs[5:])
    assert sum(copied) == 1
    assert one.params.equal((await Inline().run(jobs[5])).params), "it was written to"
    evaluations = [EvaluateJob((await compute.run(job)).params, job.model, job.shard) for job in jobs[:2]]
    copied.clear()
    await compute.run_all(evaluations)
    assert sum(copied) == 0, "results lie there already"
    await compute.close()


class Deadly(nn.Module):
    """Kills its process when it sees a large number; the first time only, if there is a file to remember by."""

    def __init__(self, memory: Path | None = None):
        super().__init__()
        self.linear = nn.Linear(2, 3)
        self.memory = memory
        self.parent = os.getpid()

    def forward(self, x):
        if x.max() > 100 and os.getpid() != self.parent and not (self.memory and self.memory.exists()):
            if self.memory is not None:
                self.memory.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.linear(x)


def deadly_jobs(count: int, at: int, memory: Path | None = None) -> list[FitJob]:
    dataset = blobs()
    dataset.x[dataset.train_indices[at]] = 1000.0
    model = Model.of(Deadly(memory), nn.functional.cross_entropy, *dataset.batch(dataset.test_indices[:2]))
    shards = [Shard(dataset, dataset.train_indices[n : n + 1]) for n in range(count)]
    return [FitJob(model.initial, model, shard, TrainSpec(tier="plain", lr=0.001), 0, 0) for shard in shards]


@pytest.mark.smoke
async def test_workers_see_whether_a_model_is_sound_and_a_message_carries_it_on(monkeypatch):
    job, compute = fit_job(), Processes(1)
    fine = await compute.run(job)
    broken = await compute.run(replace(job, params=torch.full_like(job.params, torch.nan)))
    await compute.close()
    looked = []
    monkeypatch.setattr(module, "is_finite", lambda vector: looked.append(vector))
    received = [from_buffer(as_buffer(found.params), len(found.params)) for found in (fine, broken)]
    assert job.model.is_sound(received[0])
    assert not looked
    assert not job.model.is_sound(received[1])
    fine.params.mul_(2)
    assert not job.model.is_sound(received[0]), "it was written to, and has to be looked at again"
    assert len(looked) == 2


async def test_the_mean_of_results_lies_where_workers_see_it():
    jobs, compute = jobs_of_one_model(3), Processes(1)
    mean = WeightedMean(range(3))
    for rank, found in enumerate(await compute.run_all(jobs)):
        mean.add(rank, found.params, 1.0)
    params = mean.value()
    assert compute._forks._arena.copy(params) is params
    await compute.close()


async def test_the_jobs_of_a_worker_that_dies_run_again(tmp_path):
    compute, jobs = Processes(2), deadly_jobs(12, 5, tmp_path / "died")
    found = await compute.run_all(jobs)
    assert (tmp_path / "died").exists()
    assert all(torch.equal(result.params, job().params) for result, job in zip(found, jobs, strict=True))
    await compute.close()


async def test_a_job_that_kills_its_workers_is_given_up_and_the_others_are_not():
    compute, jobs = Processes(2), deadly_jobs(12, 5)
    found = await compute.run_all(jobs)
    assert isinstance(found.pop(5), ComputeError)
    jobs.pop(5)
    assert all(torch.equal(result.params, job().params) for result, job in zip(found, jobs, strict=True))
    with pytest.raises(ComputeError, match="two workers died during this job"):
        await compute.run(deadly_jobs(1, 0)[0])
    assert (await compute.run(jobs[0])).steps == 1, "it goes on"
    await compute.close()


async def test_errors_of_jobs_are_carried_over():
    compute, job = Processes(1), fit_job()
    wrong = replace(job, spec=TrainSpec(optimizer="SGD", optimizer_parameters={"speed": 3}))
    good, bad = await compute.run_all([job, wrong])
    assert good.steps > 0
    assert isinstance(bad, ConfigError)
    assert "does not accept its parameters" in str(bad)
    await compute.close()


async def test_jobs_of_other_kinds_run_here():
    compute = Processes(1)
    assert await compute.run(Call(os.getpid)) == os.getpid()
    await compute.close()


SCRIPT = """
import asyncio, os, warnings
warnings.simplefilter("error")
from p2pfl.compute.processes import Processes
from tests.compute.kit import fit_job

async def main():
    compute = Processes(2)
    job = fit_job()
    compute.start([job.model])
    await compute.run(job)
    print(*(worker.pid for worker in compute._forks._workers), flush=True)
    {then}

asyncio.run(main(), debug=True)
"""


@pytest.mark.preloaded
@pytest.mark.parametrize(
    ("then", "number"),
    [
        ("os.kill(os.getpid(), 9)", -9),
        ("pass", 0),
        ("await compute.close()", 0),
        ("os.kill(os.getpid(), 2)", None),
    ],
    ids=["killed", "forgotten", "closed", "interrupted"],
)
def test_no_worker_outlives_the_parent(then, number):
    run = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(then=then)],
        cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    workers = list(map(int, run.stdout.split()))
    assert len(workers) == 2, run.stderr
    assert number is None or run.returncode == number, run.stderr
    ends = time.monotonic() + 20
    while any(map(alive, workers)) and time.monotonic() < ends:
        time.sleep(0.01)
    assert not any(map(alive, workers))


def open_files() -> int:
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def children() -> set[str]:
    """The processes of ours that nobody has waited for. Libraries that other tests use may have some."""
    return {pid for task in Path("/proc/self/task").glob("*/children") for pid in task.read_text().split()}


async def test_nothing_is_left_of_it_here():
    gc.collect()  # what other tests have left
    compute = Processes(2)
    files, threads, before = open_files(), threading.active_count(), children()
    compute.start()
    await compute.run_all([*jobs_of_one_model(30), Call(lambda: 7)])
    assert len(children() - before) == 2
    assert threading.active_count() <= threads, "a process with threads should not fork"
    await compute.close()
    assert open_files() == files
    assert children() <= before, "there is a zombie"


async def test_close_in_the_middle_of_work_lets_it_be_done():
    compute, jobs = Processes(2), jobs_of_one_model(5)
    taken = asyncio.create_task(compute.run_all(jobs))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert all(worker.pending for worker in compute._forks._workers[:1])
    await compute.close()
    assert [result.steps for result in await taken] == [job().steps for job in jobs]
    assert pids(compute) == [None, None]


async def test_given_up_work_does_not_hold_up_the_end():
    compute = Processes(1)
    given_up = asyncio.create_task(compute.run(fit_job(epochs=10**7)))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert compute._forks._workers[0].pending
    given_up.cancel()
    await asyncio.wait([given_up])
    await compute.close()
    assert pids(compute) == [None]


@pytest.mark.parametrize("workers", [-1])
def test_a_count_that_cannot_be(workers):
    with pytest.raises(ConfigError, match=r"--compute\.workers"):
        Processes(workers)


@pytest.mark.smoke
def test_the_cpus_that_may_be_used():
    assert 1 <= available_cpus() <= len(os.sched_getaffinity(0))


async def test_a_virtual_clock_stands_while_workers_compute():
    compute = Processes(2)
    backlog = Backlog(compute)
    started = asyncio.get_running_loop().time()
    async with asyncio.TaskGroup() as group:
        for seat, job in enumerate(jobs_of_one_model(6)):
            group.create_task(Device(DeviceSpec(examples_per_second=1.0), 0, seat, backlog).run(job))
    assert asyncio.get_running_loop().time() - started == 3 + 5
    await compute.close()


def test_repr():
    assert repr(Processes(3)) == "<Processes 3>"


async def test_a_training_function_may_start_the_workers_of_a_data_loader(tmp_path: Path):
    (tmp_path / "mine.py").write_text(
        "from torch.utils.data import DataLoader\n"
        "def fit(params):\n    return params, sum(map(len, DataLoader(range(7), 2, num_workers=1))), 1.0\n"
    )
    compute = Processes(1)
    try:
        found = await compute.run(replace(fit_job(), spec=TrainSpec(function=f"{tmp_path}/mine.py:fit")))
    finally:
        await compute.close()
    assert found.num_examples == 7


@pytest.mark.parametrize("spawned", [False, True], ids=["forked", "spawned"])
def test_fedproto_leaves_all_its_jobs_to_the_workers(spawned, monkeypatch):
    tables = {"course": {"name": "fedproto", "rounds": 3}, "topology": {"n": 4}, "data": {"subsample": 0.2}}
    alone = p2pfl.simulate(from_mapping(tables))
    monkeypatch.setattr(worker_pool, "outcome", lambda job: pytest.fail(f"{type(job).__name__} ran in the parent"))
    found = p2pfl.simulate(from_mapping(tables), DeviceProcesses(["cpu"]) if spawned else Processes(2))
    assert [done.metrics for done in found.rounds] == [done.metrics for done in alone.rounds]
    assert found.rounds[-1].metrics["client_loss"] < found.rounds[0].metrics["client_loss"]


BREAKING = """
import os, pathlib
from torch import nn

class Net(nn.Sequential):
    calls = 0

    def __init__(self, hidden):
        super().__init__(nn.Flatten(), nn.Linear(64, 10), nn.LayerNorm(10))

    def forward(self, x):
        died = pathlib.Path(__file__).with_name("died")
        if os.getpid() != {parent} and self.training:
            Net.calls += 1
            if died.exists():
                {then}
            elif Net.calls == 5:
                died.touch()
                os._exit(7)
        return super().forward(x)
"""


@pytest.mark.parametrize(
    ("then", "cause"), [("pass", ""), ("os._exit(7)", "exit code 7"), ("raise RuntimeError('no way')", "no way")]
)
def test_a_run_fails_if_no_worker_trains_after_a_death(then, cause, tmp_path, capsys):
    (tmp_path / "net.py").write_text(BREAKING.format(parent=os.getpid(), then=then))
    options = f"digits --model.name {tmp_path}/net.py:Net --course.rounds 4 --topology.n 3 --train.steps 1"
    code = simulate_command(f"{options} --compute processes --compute.workers 1 --runs {tmp_path}".split())
    failures = [line for line in capsys.readouterr().out.splitlines() if line.startswith("FAILED")]
    assert (tmp_path / "died").exists()
    assert bool(code) == bool(cause) == any(cause in line for line in failures)
