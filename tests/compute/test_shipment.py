"""Tensors reach a worker unchanged, in one file however many they are."""

import errno
import os
import sys
from dataclasses import replace
from multiprocessing.reduction import ForkingPickler
from pathlib import Path

import pytest
import torch
from torch import nn

from p2pfl.compute import shipment as module
from p2pfl.compute.shipment import Shipment
from p2pfl.compute.spawned import DeviceProcesses
from p2pfl.compute.worker_pool import WorkersBroken
from p2pfl.learn.model import Model
from tests.compute.kit import fit_job

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


@pytest.mark.parametrize("size", [0, 6, 2**17])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8, torch.bool, torch.float8_e4m3fn])
def test_tensors_keep_their_values_and_views_and_each_worker_writes_to_its_own(size: int, dtype: torch.dtype) -> None:
    whole = (torch.arange(size) % 7).to(dtype)
    shipment = Shipment([nn.Parameter(whole, requires_grad=False), whole.view(2, size // 2).t(), torch.ones(3)])
    (first,), (second,) = (ForkingPickler.loads(shipment.message()) for _ in range(2))
    assert isinstance(first[0], nn.Parameter) and first[0].dtype == dtype and first[0].data_ptr() % 64 == 0
    assert torch.equal(first[1].float(), whole.view(2, size // 2).t().float())
    first[0].zero_()
    assert not first[1].float().any() and first[2].sum() == 3
    assert torch.equal(second[0].float(), whole.float()) and (size == 0 or whole.float().any())


def test_many_tensors_for_many_workers_are_written_once_to_one_file() -> None:
    tensors, before = [torch.full((2**15,), float(number)) for number in range(50)], open_files()
    shipment = Shipment(tensors)
    received = [ForkingPickler.loads(shipment.message())[0] for _ in range(3)]
    assert open_files() - before < 10
    assert os.fstat(shipment._file.fileno()).st_size == sum(each.nbytes for each in tensors)
    assert all(torch.equal(torch.stack(each), torch.stack(tensors)) for each in received)


def frozen_job(layers: int):
    job = fit_job()
    base = (nn.Linear(150, 150).requires_grad_(False) for _ in range(layers))
    net = nn.Sequential(nn.Linear(2, 150), *base, nn.Linear(150, 3))
    model = Model.of(net, nn.functional.cross_entropy, *job.shard.dataset.batch(torch.arange(4)))
    return replace(job, model=model, params=model.initial)


@pytest.mark.slow
async def test_a_frozen_model_keeps_no_file_open_for_each_tensor() -> None:
    job, compute, before = frozen_job(40), DeviceProcesses(["cpu"], 2), open_files()
    try:
        assert all(torch.equal(found.params, job().params) for found in await compute.run_all([job, job]))
        assert open_files() - before < 20
    finally:
        await compute.close()


async def test_a_lack_of_files_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    job, compute = frozen_job(1), DeviceProcesses(["cpu"])
    monkeypatch.setattr(module, "nameless_file", refuse)
    with pytest.raises(WorkersBroken, match="ulimit -n"):
        await compute.run(job)
    monkeypatch.setattr("multiprocessing.Pipe", refuse)
    with pytest.raises(WorkersBroken, match="ulimit -n"):
        await compute.run(fit_job())
    await compute.close()
