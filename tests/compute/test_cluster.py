"""Jobs on a real Ray cluster of this host, with two workers."""

import asyncio
import importlib.util
import os
import secrets
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.compute.cluster import Ray
from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.compute.remote import DeviceShare, RemoteWorker
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from tests.compute.kit import Call, blobs, can_be_cancelled, check_compute, closes, fit_job
from tests.compute.test_processes import deadly_jobs, jobs_of_one_model

needs_ray = pytest.mark.skipif(importlib.util.find_spec("ray") is None, reason="needs Ray: pip install ray")
# A process reads its token only once. Without this one, its second cluster would look for it in a new, empty home.
RAY_TOKEN = secrets.token_hex(32)


@contextmanager
def local_cluster(home: Path, gpus: int = 0) -> Iterator[None]:
    """A cluster of two CPUs that contacts no other host."""
    # Without this file, Ray asks the metadata services of clouds where it runs, even if it reports no usage.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    with warnings.catch_warnings(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(home))
        patch.setenv("RAY_AUTH_TOKEN", RAY_TOKEN)
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        warnings.simplefilter("ignore")  # Ray's own
        import ray

        ray.init(
            num_cpus=2, num_gpus=gpus, include_dashboard=False, log_to_driver=False, object_store_memory=200 * 2**20
        )
        yield
        ray.shutdown()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with local_cluster(tmp_path_factory.mktemp("home")):
        yield


@pytest.fixture(scope="module")
def kept_actors(cluster: None) -> list[Any]:
    return []


@pytest.fixture
def actors(kept_actors: list[Any]) -> list[Any]:
    """Two actors that load torch once for several tests. They leave the cluster's CPUs to the actors of other tests."""
    import ray

    while len(kept_actors) < 2:
        kept_actors.append(ray.remote(num_cpus=0)(RemoteWorker).remote(DeviceShare()))
    return kept_actors


@pytest.fixture
def on_running_actors(actors: list[Any]) -> Callable[[], Ray]:
    """Makes a compute that borrows these actors, for tests that are not about their start or end."""

    def make() -> Ray:
        compute = Ray(workers=2)
        for worker, actor in zip(compute._workers, actors, strict=True):
            worker._actor, worker.end = actor, lambda: None
        return compute

    return make


pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("default:::ray", "ignore::ResourceWarning", "ignore::FutureWarning"),
]


@needs_ray
@pytest.mark.xdist_group("ray")  # one worker starts the cluster
@pytest.mark.usefixtures("cluster")
class TestOnTwoWorkers:
    @check_compute
    async def test_conformance(self, check, on_running_actors):
        ends_actors = check in (can_be_cancelled, closes)
        await check((lambda: Ray(workers=2)) if ends_actors else on_running_actors)

    async def test_many_jobs_give_the_bytes_and_the_errors_of_inline(self, on_running_actors):
        compute, jobs = on_running_actors(), jobs_of_one_model(12)
        mindful = TrainSpec(momentum=0.5)
        jobs[0] = replace(jobs[0], spec=mindful, memory=torch.full_like(jobs[0].params, 0.1))
        evaluation = EvaluateJob(jobs[0].params, jobs[0].model, jobs[5].shard)
        *found, score = await compute.run_all([*jobs, evaluation])
        assert all(torch.equal(result.params, job().params) for result, job in zip(found, jobs, strict=True))
        assert torch.equal(found[0].memory, jobs[0]().memory) and found[1].memory is None
        assert score == evaluation()
        job = fit_job()
        wrong = replace(job, spec=replace(job.spec, optimizer="SGD", optimizer_parameters={"speed": 3}))
        good, bad = await compute.run_all([job, wrong])
        assert good.steps > 0
        assert isinstance(bad, ConfigError)
        await compute.close()

    async def test_what_many_jobs_share_is_sent_once(self, on_running_actors, monkeypatch):
        import ray

        compute, jobs, sent = on_running_actors(), jobs_of_one_model(8), []
        put = ray.put
        monkeypatch.setattr(ray, "put", lambda thing: sent.append(type(thing).__name__) or put(thing))
        await compute.run_all(jobs)
        assert sorted(sent) == ["dict", "ndarray", "tuple"], "one vector, one data set, one model"
        await compute.run_all(jobs)
        assert sorted(sent) == ["dict", "ndarray", "ndarray", "tuple"]
        async with asyncio.TaskGroup() as group:  # as jobs of a large model are handed over
            for job in jobs:
                group.create_task(compute.run_all([job]))
        assert sent.count("ndarray") == 3
        await compute.close()

    async def test_a_model_with_running_statistics_is_sent_with_each_weight_once(self, on_running_actors, monkeypatch):
        import ray

        dataset, sizes = blobs(), []
        module = nn.Sequential(
            nn.Linear(2, 300), nn.BatchNorm1d(300), nn.ReLU(), nn.Linear(300, 300), nn.Linear(300, 3)
        )
        model = Model.of(module, nn.functional.cross_entropy, *dataset.batch(dataset.train_indices[:2]))
        job = FitJob(model.initial, model, dataset.train, TrainSpec(batch_size=4), 0, 0)
        put = ray.put

        def measured(thing):
            if isinstance(thing, tuple):
                sizes.append(len(ray.cloudpickle.dumps(thing)))
            return put(thing)

        monkeypatch.setattr(ray, "put", measured)
        compute = on_running_actors()
        found = await compute.run(job)
        assert torch.equal(found.params, job().params), "the model is as it was, here and there"
        assert sizes[0] < 1.1 * model.initial.nbytes + 20_000
        found.params.add_(1.0)  # a result is the caller's own
        await compute.close()

    async def test_the_jobs_of_a_worker_that_dies_run_again(self, actors, tmp_path):
        """It uses up the running actors, so it follows the tests that only borrow them."""
        compute, jobs = Ray(workers=2), deadly_jobs(6, 3, tmp_path / "died")
        for worker in compute._workers:
            worker._actor = actors.pop()
        found = await compute.run_all(jobs)
        assert (tmp_path / "died").exists()
        assert all(torch.equal(result.params, job().params) for result, job in zip(found, jobs, strict=True))
        await compute.close()

    async def test_jobs_of_other_kinds_run_here(self):
        compute = Ray(workers=1)
        assert await compute.run(Call(os.getpid)) == os.getpid()
        await compute.close()

    def test_repr(self):
        assert repr(Ray(workers=2)) == "<Ray 2>"


@needs_ray
def test_a_count_that_cannot_be():
    with pytest.raises(ConfigError, match=r"--compute\.workers"):
        Ray(workers=-1)


def test_without_ray_the_mend_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(MissingPackage, match=r"pip install 'ray>="):
        Ray()
