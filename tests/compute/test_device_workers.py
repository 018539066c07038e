"""Worker processes and Ray's actors share pretend devices."""

import multiprocessing
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import cache, partial
from multiprocessing import forkserver
from multiprocessing.context import BaseContext
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.compute.job import Compute, EvaluateJob, FitJob
from p2pfl.compute.spawned import DeviceProcesses
from p2pfl.course.compute_options import ComputeOptions, device_usage, make_compute
from p2pfl.errors import ComputeError, ConfigError
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.tasks import Task
from tests.compute.kit import blobs, check_compute
from tests.compute.test_cluster import local_cluster, needs_ray
from tests.compute.test_processes import deadly_jobs
from tests.learn.pretend_device import BACKEND
from tests.learn.pretend_plugin import python_path

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("default:::ray", "ignore::ResourceWarning", "ignore::FutureWarning"),
]

OWN_MODEL = """
from torch import nn

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 3))
        self[2].weight.register_hook(halved)

def halved(gradient):
    return gradient / 2
"""


@pytest.fixture(autouse=True)
def devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(BACKEND, "present", True)


@cache
def _server_with_devices(base: Path) -> forkserver.ForkServer:
    """It serves all files of tests, beside the server of multiprocessing, which has no devices."""
    server = forkserver.ForkServer()
    server.set_forkserver_preload(["torch._dynamo", "p2pfl.compute.spawned", "tests.compute.test_processes"])
    (folder := base / "device-plugin").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", python_path(folder))
        patch.syspath_prepend(folder)  # The server takes this process's path before it loads anything.
        server.ensure_running()
    return server


@pytest.fixture
def fork_server(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> BaseContext:
    """A new interpreter that has loaded torch with the devices, and has not used them."""
    server = _server_with_devices(tmp_path_factory.getbasetemp())
    monkeypatch.setattr(forkserver, "connect_to_new_process", server.connect_to_new_process)
    return multiprocessing.get_context("forkserver")


@pytest.fixture
def forked_workers(fork_server: BaseContext, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers are forks of that interpreter. test_fork_safety.py has workers that start as usual."""
    monkeypatch.setattr("p2pfl.compute.spawned.spawning", partial(nullcontext, fork_server))


async def shares_after_training(compute: Compute, folder: Path) -> list[tuple[str, float]]:
    """Train a model from a user's file as on the CPU. Returns each worker's device and its share of the memory."""
    (folder / "net.py").write_text(OWN_MODEL)
    dataset = blobs()
    model = build_model(ModelSpec(f"{folder}/net.py:Net"), dataset, 0)
    jobs = [FitJob(model.initial, model, dataset.train, TrainSpec(batch_size=5), seed) for seed in range(6)]
    evaluation = EvaluateJob(model.initial, model, dataset.test)
    try:
        for job, found in zip(jobs, await compute.run_all(jobs), strict=True):
            assert not isinstance(found, Exception), found
            assert torch.equal(found.params, job().params)
        assert await compute.run(evaluation) == evaluation()
    finally:
        await compute.close()
    workers: Any = device_usage(compute, 1.0)["device_workers"]
    return [(worker["device"], worker["memory_bytes"] / BACKEND.total) for worker in workers]


@pytest.mark.usefixtures("forked_workers")
async def test_three_processes_share_two_devices(tmp_path: Path) -> None:
    before = set(multiprocessing.active_children())
    compute = make_compute(ComputeOptions("processes", 3, "pretend"), auto="cohort")
    assert repr(compute) == "<Processes 3 on pretend:0, pretend:1>"
    shares = await shares_after_training(compute, tmp_path)
    assert shares == [("pretend:0", 0.45), ("pretend:1", 1.0), ("pretend:0", 0.45)]
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.usefixtures("forked_workers")
async def test_a_worker_goes_on_after_a_model_that_cannot_be_sent_and_after_its_death(tmp_path: Path) -> None:
    compute = DeviceProcesses(["pretend:1"])
    (job,) = deadly_jobs(1, 0, tmp_path / "died")
    try:
        with pytest.raises(ComputeError, match=r"cannot be sent to the worker on pretend:1 .* at the top level"):
            await compute.run(replace(job, model=replace(job.model, task=Task(lambda outputs, _: outputs.mean()))))
        assert torch.equal((await compute.run(job)).params, job().params)
    finally:
        await compute.close()
    assert (tmp_path / "died").exists()


@pytest.mark.usefixtures("forked_workers")
@check_compute
async def test_conformance(check: Any) -> None:
    await check(lambda: DeviceProcesses(["pretend:0", "pretend:1"]))


@pytest.fixture
def cluster_with_a_gpu(tmp_path: Path) -> Iterator[None]:
    with local_cluster(tmp_path, gpus=1):
        yield


@needs_ray
@pytest.mark.usefixtures("cluster_with_a_gpu")
async def test_two_actors_share_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "present", False)  # the host that starts the run needs none
    compute = make_compute(ComputeOptions("ray", 2, "pretend"), auto="cohort")
    assert await shares_after_training(compute, tmp_path) == [("pretend:0", 0.45)] * 2
    monkeypatch.setattr("ray.cluster_resources", lambda: {"CPU": 2})
    with pytest.raises(ConfigError, match="is cuda, but the Ray cluster has no GPU; set it to cpu"):
        make_compute(ComputeOptions("ray", device="cuda"), auto="cohort")


@pytest.mark.smoke
def test_ray_chooses_the_gpus() -> None:
    with pytest.raises(ConfigError, match="is cuda:1, but Ray chooses the GPU of each worker; leave the number out"):
        make_compute(ComputeOptions("ray", device="cuda:1"), auto="cohort")
