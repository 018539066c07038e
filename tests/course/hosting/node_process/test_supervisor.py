"""Nodes with --restarts, as real processes."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from p2pfl.course.hosting.node_process.supervisor import PASSED_ON
from p2pfl.course.hosting.options import host_command
from p2pfl.errors import ConfigError
from tests.benchmarks.endurance import COURSE
from tests.chaos.cluster import HUB, children, cluster
from tests.chaos.record import committed, undisturbed
from tests.end_to_end.process import node

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


@asynccontextmanager
async def waiting_hub(home):
    async with node(home, "--course", "digits", "--listen", ":0", "--restarts=1") as hub:
        await hub.row("node")
        yield hub


async def until(pid, field, holds):
    status = Path(f"/proc/{pid}/status").read_text
    while not holds(status().partition(f"{field}:")[2].split()[0]):  # noqa: ASYNC110 - the kernel sends no event
        await asyncio.sleep(0.01)


def kill_child(running):
    [child] = children(running.pid)
    os.kill(child, signal.SIGKILL)


async def test_a_killed_server_and_a_killed_client_go_on_with_the_same_models(tmp_path):
    course = COURSE.format(nodes=2)
    async with cluster(tmp_path, course, "--restarts", "1") as nodes:
        both = await nodes.start_hub(), await nodes.start("client")
        await nodes.hub.row("round")
        for each in both:
            since = len(each.rows)
            kill_child(each)
            await each.row("node", since=since)
            await nodes.hub.row("round", since=len(nodes.hub.rows))
    assert [each.stderr.count("ended by signal 9") for each in both] == [1, 1]
    models = tuple(entry.model for entry in committed(nodes.home(HUB)).values())
    assert models == (await asyncio.to_thread(undisturbed, course, len(models))).models


async def test_it_gives_up_when_the_restarts_are_used(tmp_path):
    async with waiting_hub(tmp_path) as hub:
        since = len(hub.rows)
        kill_child(hub)
        await hub.row("node", since=since)
        kill_child(hub)
        assert await hub.end() == 1 and "--restarts 1 is used up" in hub.stderr


@pytest.mark.parametrize("both", [False, True], ids=["docker stop", "Ctrl-C"])
async def test_one_request_to_stop_ends_it_cleanly(both, tmp_path):
    async with waiting_hub(tmp_path) as hub:
        [child] = children(hub.pid)
        os.kill(child, signal.SIGSTOP)  # so that it gets both signals at once
        await until(child, "State", lambda state: state == "T")
        if both:
            os.kill(child, signal.SIGINT)
        hub.send_signal(signal.SIGINT if both else signal.SIGTERM)
        await until(child, "ShdPnd", lambda pending: int(pending, 16) & 1 << PASSED_ON - 1)
        os.kill(child, signal.SIGCONT)
        assert await hub.end() == 0, hub.stderr


async def test_the_node_ends_with_a_killed_command(tmp_path):
    async with waiting_hub(tmp_path) as hub:
        hub.send_signal(signal.SIGKILL)
        assert await hub.end() == -signal.SIGKILL  # waits until both processes have closed the output


async def test_a_mistake_is_told_once(tmp_path):
    async with node(tmp_path, "--restarts", "3") as wrong:
        assert await wrong.end() == 2 and wrong.stderr.count("give --course") == 1


@pytest.mark.parametrize("options", ["--restarts=-1", "--restarts many", "--restarts 1 --fresh"])
def test_wrong_options_are_named(options):
    with pytest.raises(ConfigError, match="--restarts"):
        host_command(["--peers", "127.0.0.1:1", *options.split()])
