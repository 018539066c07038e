"""Four sites as processes: the others wait for one that is killed, until it is back or they leave it out."""

import asyncio
import json
import re
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from p2pfl import NetworkKey
from p2pfl.cli.main import main
from tests.end_to_end.process import free_port, node
from tests.preloaded import all_forked

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
NAMES = ("north", "east", "south", "west")
OTHERS = NAMES[:3]
STAR = ("--course", "job.toml")
SCRIPT = """
import json, os, sys, time, numpy as np, p2pfl

name = sys.argv[1]
w = np.zeros(2)
with p2pfl.Group(run="first") as group:
    for round in group.rounds(w, 6):
        print("begins", round.number, flush=True)
        while name == "west" and os.path.exists(f"hold-{round.number}"):
            print("held", flush=True)
            time.sleep(0.2)
        w += {"north": 1, "east": 2, "south": 3, "west": 10, "centre": 4}[name]
        round.average(weight=20)
print("model", json.dumps(w.tolist()), flush=True)
"""


class Sites:
    def __init__(self, home, topology):
        self.home, self.is_star = home, topology == "star"
        self.hosts = {name: f"127.0.0.1:{free_port()}" for name in (("server",) if self.is_star else NAMES)}
        self.processes, self.lines, self.started = {}, {}, []

    async def start(self, name, *more):
        words = ["--network-key", "network.key", "--name", name, *STAR * self.is_star, *more]
        if name in self.hosts:
            words += ["--listen", self.hosts[name]]
        if name != "server":
            words = ["train.py", *words, "--folder", name, "--peers", *self.hosts.values(), "--", name]
        command = [sys.executable, "-m", "p2pfl.node", *words]
        self.processes[name] = await asyncio.create_subprocess_exec(*command, cwd=self.home, stdout=PIPE, stderr=STDOUT)
        self.started.append(self.processes[name])
        self.lines[name] = []

    async def says(self, name, pattern):
        while line := (await self.processes[name].stdout.readline()).decode():
            self.lines[name].append(line)
            if found := re.search(pattern, line):
                return found
        pytest.fail("".join(self.lines[name]))

    async def kill_west(self, round):
        await self.says("west", "held")
        self.processes["west"].kill()
        await self.processes["west"].wait()
        (self.home / f"hold-{round}").unlink()

    async def assert_models(self, value):
        for name in OTHERS:
            assert json.loads((await self.says(name, "^model (.*)"))[1]) == pytest.approx([value] * 2, abs=1e-3)


@asynccontextmanager
async def running(home, topology, held):
    NetworkKey.generate().save(home / "network.key")
    (home / "train.py").write_text(SCRIPT)
    (home / "job.toml").write_text('[model]\nname = "script"\n[topology]\nfamily = "star"\nn = 5\n')
    for round in held:
        (home / f"hold-{round}").touch()
    sites = Sites(home, topology)
    try:
        async with asyncio.timeout(280):
            for name in dict.fromkeys((*sites.hosts, *NAMES)):
                await sites.start(name)
            yield sites
    finally:
        for process in sites.started:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def typed(*words):
    return await asyncio.to_thread(main, [*map(str, words)])


@all_forked
@pytest.mark.parametrize("topology", ["peers", "star"])
async def test_the_others_wait_for_a_site_until_it_is_back_or_left_out(topology, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with running(tmp_path, topology, held=(2, 4)) as sites:
        await sites.kill_west(2)
        await sites.says("north", "round 3 waits for west, since a sum without it would show its data")
        await sites.start("west")
        await sites.says("north", "no longer waits for west")
        await sites.kill_west(4)
        commands = [(await sites.says(name, "round 5 waits for west.*: p2pfl (leave-out .*)"))[1] for name in OTHERS]
        while "Round 5 waits for west" not in (status := capsys.readouterr().out):
            assert await typed("status", "north") == 0
            await asyncio.sleep(0.5)
        assert commands[0] in status
        if sites.is_star:
            await sites.says("server", "round 5 waits for west.*: p2pfl leave-out FOLDER west")
            assert await typed("leave-out", "runs/job", "west") == 2 and "server" in capsys.readouterr().err
        for command in commands:
            assert await typed(*shlex.split(command)) == 0 and "exposes" in capsys.readouterr().out
        await sites.assert_models(4 * 4 + 2 * 2)  # the restart has cost west no round
        assert sum("round 5 waits for west" in line for line in sites.lines["east"]) == 1


@all_forked
async def test_a_site_retires_by_its_own_consent(tmp_path, capsys):
    async with running(tmp_path, "peers", held=(2,)) as sites:
        await sites.says("west", "held")
        assert await typed("leave-out", tmp_path / "west") == 0 and "can stop" in capsys.readouterr().out
        await sites.kill_west(2)
        await sites.assert_models(2 * 4 + 4 * 2)
        assert not any("waits for west," in line for name in OTHERS for line in sites.lines[name])


@all_forked
async def test_a_site_joins_a_star_and_another_retires(tmp_path, capsys, ctrl_c):
    async with running(tmp_path, "star", held=(2, 4)) as sites:
        await sites.says("west", "held")
        await sites.start("centre", "--may-be-left-out", "--topology.n", "6")
        await sites.says("centre", "begins 2")
        (tmp_path / "hold-2").unlink()
        await sites.says("west", "begins 4")
        assert await typed("leave-out", tmp_path / "west") == 0 and "can stop" in capsys.readouterr().out
        sites.processes["west"].send_signal(signal.SIGINT)
        await sites.assert_models(2 * 16 / 4 + 2 * 20 / 5 + 2 * 10 / 4)
        await sites.says("centre", "^model")
        await sites.says("server", "next: ")
        lines = [line for name in (*OTHERS, "centre", "server") for line in sites.lines[name]]
        assert all("not every site was counted" in line for line in lines if "WARNING" in line)


async def test_the_hosts_of_a_course_name_a_site_and_leave_it_out(tmp_path, capsys):
    (course := tmp_path / "course.toml").write_text(
        '[course]\nname = "fedavg"\nrounds = 12\nround_seconds = 0.5\nprivacy = "secagg+consistency"\n'
        '[topology]\nn = 5\n[model]\nname = "logistic"\n'
    )
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(node(tmp_path / "hub", "--course", str(course), "--listen", ":0"))
        options = ("--peers", await hub.address(), "--name")
        sites = {name: await stack.enter_async_context(node(tmp_path / name, *options, name)) for name in NAMES}
        await hub.row("round", round=2)
        await sites.pop("west").stop()
        for each in (hub, *sites.values()):
            await each.row("event", "waits for west, since", event="SiteAwaited")
        while "p2pfl leave-out" not in (status := capsys.readouterr().out):
            assert await typed("status", tmp_path / "north/runs/run") == 0
            await asyncio.sleep(0.5)
        assert re.search(r"^Round \d+ waits for west$", status, re.MULTILINE)
        assert await typed("leave-out", tmp_path / "hub/runs/run", "west") == 2
        for name in sites:
            assert await typed("leave-out", tmp_path / name / "runs/run", "west") == 0
        await sites["north"].row("event", event="SiteWaitEnded")
        assert (await hub.row("round", round=12))["participants"] == 3
        assert [await each.end() for each in (hub, *sites.values())] == [0] * 4
