"""Operations of all that was trained."""

import asyncio
import logging
import threading
from dataclasses import replace

import pytest

from p2pfl.compute import meter as module
from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import EvaluateJob
from p2pfl.compute.meter import FlopMeter
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.flops import training_flops
from p2pfl.sim.backlog import Backlog
from p2pfl.sim.devices import Device, DeviceSpec
from tests.compute.kit import Check, check_compute, fit_job
from tests.learn.pretend_device import DEVICE


@pytest.mark.slow
@check_compute
async def test_a_compute_that_is_watched_is_one(check: Check) -> None:
    await check(lambda: FlopMeter().on(Inline()))


async def test_trained_examples_count_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    counted = []
    monkeypatch.setattr(module, "training_flops", lambda *args: counted.append(args) or training_flops(*args))
    meter = FlopMeter(before=5.0)
    compute, job = meter.on(Inline()), fit_job(0)
    each = job.examples * training_flops(job.model, job.shard.dataset, job.spec.batch_size)
    await compute.run(job)
    await compute.run_all([job, EvaluateJob(job.params, job.model, job.shard), job])
    assert meter.flops == 5.0 + 3 * each > 5.0
    assert len(counted) == 1, "once for a model"


async def test_a_large_model_is_looked_at_once_though_several_results_come_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counted = []
    monkeypatch.setattr(module, "_LARGE", 0)
    monkeypatch.setattr(module, "training_flops", lambda *args: counted.append(args) or 2.0)
    meter, job = FlopMeter(), fit_job(0)
    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(meter.note(job))
    assert meter.flops == 3 * 2.0 * job.examples
    assert len(counted) == 1


async def test_a_large_batch_does_not_keep_the_loop_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []
    monkeypatch.setattr(module, "training_flops", lambda *args: threads.append(threading.current_thread()) or 2.0)
    job = fit_job(0)
    await FlopMeter().note(job)
    monkeypatch.setattr(module, "_LARGE", 1 + job.model.layout.numel)
    batch_size = 1 + job.model.layout.numel
    await FlopMeter().note(replace(job, spec=replace(job.spec, batch_size=batch_size)))
    assert [thread is threading.main_thread() for thread in threads] == [True, False]


async def test_a_function_of_the_users_own_may_do_anything() -> None:
    meter, job = FlopMeter(), fit_job(0)
    await meter.note(replace(job, spec=replace(job.spec, function="mine:fit")))
    await meter.note(job)
    assert meter.flops is None


async def test_what_cannot_be_counted_is_told_once_and_ends_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*args: object) -> float:
        raise AssertionError("no such formula")

    monkeypatch.setattr(module, "training_flops", fail)
    meter = FlopMeter()
    with caplog.at_level(logging.WARNING):
        for seed in range(2):
            await meter.on(Inline()).run(fit_job(seed))
    assert meter.flops is None
    assert [record.getMessage() for record in caplog.records if "cannot be counted: no such" in record.getMessage()]


@pytest.mark.parametrize("passed_on", [False, True])
async def test_the_cpu_gets_no_whole_batch_of_a_model_that_trains_on_a_device(passed_on: bool) -> None:
    job, seen = replace(fit_job(), spec=TrainSpec(steps=1, batch_size=16, tier="plain")), []
    expected = job.examples * training_flops(job.model, job.shard.dataset, 16)
    job.model.module.register_forward_pre_hook(lambda _, given: seen.append((given[0].device.type, len(given[0]))))
    there = Accelerated(Inline(), Accelerator(DEVICE))
    meter = FlopMeter(behind=there if passed_on else None)
    await meter.on(Device(DeviceSpec(), 0, 0, Backlog(there)) if passed_on else there).run(job)
    assert meter.flops == expected
    assert max(rows for device, rows in seen if device == "cpu") == 2 and ("pretend", 16) in seen
