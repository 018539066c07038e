"""A client that is killed in the middle of a long round continues there, and the model is the same."""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import PIPE
from functools import partial
from pathlib import Path

import pytest

from p2pfl.course.config import course_hash, from_mapping
from tests.end_to_end.process import Running, node
from tests.end_to_end.test_end_to_end import simulated
from tests.preloaded import all_forked

pytestmark = pytest.mark.sockets

COURSE = """
seed = 7
[course]
name = "fedavg"
rounds = 1
[topology]
n = 2
[data]
subsample = 0.5
[model]
name = "cnn"
[train]
epochs = 2
batch_size = 10
optimizer = "Adam"
lr = 0.001
"""
STRICT_NODE = "import runpy, warnings; warnings.simplefilter('error'); runpy.run_module('p2pfl.node', None, '__main__')"


async def forked(*options: str) -> Running:
    """A node from the template, which has loaded what torch's Adam needs. The nursery has not, and that takes long."""
    command = (sys.executable, "-c", STRICT_NODE, *options, "--json")
    return Running(await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE))


host = partial(node, start=forked)


@all_forked
@pytest.mark.slow
@pytest.mark.parametrize("compute", ["threads", pytest.param("processes", marks=pytest.mark.full)])
async def test_a_killed_client_continues_within_its_round(compute: str, tmp_path: Path) -> None:
    course = tmp_path / "course.toml"
    by_option = compute == "processes"
    course.write_text(f"{COURSE}checkpoint_seconds = {0 if by_option else 0.2}")
    option = ("--checkpoint-seconds", "0.2") if by_option else ()
    often = (*option, "--compute", compute, "--compute.workers", "1", "--log-level", "info")
    run = tmp_path / "client" / "runs" / "run"
    async with host(tmp_path / "hub", "--course", str(course), "--listen", ":0") as hub:
        join = ("--peers", await hub.address(), *often)
        async with host(tmp_path / "client", *join) as client:
            await checkpoint(run)
            client.send_signal(signal.SIGKILL)
            await client.end()
        assert not (run / "report.json").exists()
        async with host(tmp_path / "client", *join) as client:
            await client.row("event", "found a checkpoint of the training of round 1")
            assert [await hub.end(), await client.end()] == [0, 0]
    assert "training of round 1 continues after" in client.stderr
    report = json.loads((tmp_path / "hub" / "runs" / "run" / "report.json").read_text())
    assert report["model_hash"] == (await asyncio.to_thread(simulated, COURSE))[0]
    assert not [*run.glob("training-*")]


def test_hosts_may_differ_in_the_time_between_checkpoints() -> None:
    often = {"train": {"checkpoint_seconds": 1.0}}
    named: dict[str, object] = {"course": {"name": "fedavg"}}
    usual, *others = (from_mapping({**named, **each}) for each in ({}, often, {"nodes": {"1": often}}))
    assert {course_hash(each) for each in others} == {course_hash(usual)}
    assert course_hash(from_mapping({**named, "nodes": {"1": {"train": {"epochs": 2}}}})) != course_hash(usual)


def saved(run: Path) -> bool:
    return bool([*run.glob("training-*")])


async def checkpoint(run: Path) -> None:
    """Wait for a checkpoint."""
    while not saved(run):  # noqa: ASYNC110 - of another process
        await asyncio.sleep(0.01)
