"""Tries `Node` and `Group` on a Python for Windows, under Wine, together with members on this system.

    python -m tests.end_to_end.windows PATH/python.exe

That Python needs the core's requirements. CONTRIBUTING.md says how to set it up. The tests do not run this.
"""

import asyncio
import hashlib
import json
import os
import socket
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np

import p2pfl

ROOT = Path(__file__).parents[2]
SIZE = 1_500_000  # 6 MB
ROUNDS = 12
SECONDS = 120


# -- the programs, which run on either system --------------------------------------------------------------------------


def say(**facts: object) -> None:
    sys.stdout.write(json.dumps(facts) + "\n")
    sys.stdout.flush()


def train(folder: str, listen: str, *hosts: str) -> None:
    """A member that adds 1 to the model in each round. It waits for a line of input in rounds 3 and 6."""
    policy = p2pfl.Policy(sessions_per_hour=1000)  # locks one more file, and needs four members
    with p2pfl.Group(peers=hosts, listen=listen, network_key="network.key", folder=folder, policy=policy) as group:
        say(id=group.node.id, system=sys.platform)
        rounds = group.rounds(np.linspace(0, 1, SIZE, dtype=np.float32), ROUNDS)
        for round in rounds:
            say(begins=round.number)
            if round.number in (3, 6):
                sys.stdin.readline()
            round.state = round.state + 1
            round.average()
            say(ended=round.number, counted=round.counted)
        model = rounds.state
        error = float(np.abs(model - np.linspace(0, 1, SIZE) - ROUNDS).max())
        say(model=hashlib.sha256(model).hexdigest(), error=error)


class Echoed(p2pfl.Message, tag="windows/echoed"):
    values: np.ndarray


class Echo(p2pfl.Request[Echoed], tag="windows/echo"):
    values: np.ndarray


class Echoing:
    @Echo.handler
    async def echo(self, request: Echo, peer: p2pfl.Peer) -> Echoed:
        return Echoed(request.values)


async def echo() -> None:
    """Two nodes exchange large messages, and a third finds the port taken."""
    p2pfl.NetworkKey.generate().save("network.key")
    values = np.random.default_rng(0).random(100_000)
    async with p2pfl.Node(Echoing(), listen="127.0.0.1:0", network_key="network.key", folder="node") as server:
        async with p2pfl.Node(peers=server.addresses, network_key="network.key") as client:
            while not client.peers:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            (peer,) = client.peers
            async with asyncio.TaskGroup() as tasks:
                answers = [tasks.create_task(peer.ask(Echo(values))) for _ in range(8)]
            say(echoed=all(np.array_equal(answer.result().values, values) for answer in answers))
        try:
            async with p2pfl.Node(listen=server.addresses):
                say(taken=None)
        except p2pfl.P2pflError as error:
            say(taken=type(error).__name__, text=str(error))


def run_program(name: str, *arguments: str) -> None:
    try:
        if name == "echo":
            asyncio.run(echo())
        else:
            train(*arguments)
    except p2pfl.UserError as error:
        say(refused=str(error))


# -- the trial ---------------------------------------------------------------------------------------------------------


class TrialProcess:
    """A program of the trial, and what it says."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process

    async def says(self, key: str, value: object = None) -> dict[str, Any]:
        """Wait for the next line with this key, and with this value if one is given."""
        while line := await self.process.stdout.readline():
            sys.stdout.write(f"{self.name}: {line.decode(errors='replace').rstrip()}\n")
            facts = json.loads(line) if line.startswith(b"{") else {}
            if key in facts and value in (None, facts[key]):
                return facts
        raise AssertionError(f"{self.name} has ended without saying {key}")

    def go_on(self) -> None:
        self.process.stdin.write(b"\n")


@asynccontextmanager
async def started(name: str, python: list[str], *arguments: str) -> AsyncIterator[TrialProcess]:
    pipe = asyncio.subprocess.PIPE
    command = [*python, __file__, "--program", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT, env=environment
    )
    try:
        yield TrialProcess(name, process)
    finally:
        if process.returncode is None:
            process.kill()
        process.stdin.close()
        await process.wait()
        process._transport.close()  # Wine's server may still hold the pipes


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


async def trial(windows: list[str]) -> None:
    async with asyncio.timeout(SECONDS), AsyncExitStack() as running:
        nodes = await running.enter_async_context(started("nodes", windows, "echo"))
        assert (await nodes.says("echoed"))["echoed"]
        assert (await nodes.says("taken"))["taken"] == "ListenFailed"
        Path("network.key").chmod(0o600)  # noqa: ASYNC240

        pythons = dict.fromkeys(("windows1", "windows2"), windows)
        pythons |= {name: [sys.executable] for name in ("here1", "here2", "here3")}
        hosts = {name: free_address() for name in pythons}

        async def start(name: str, listen: str) -> TrialProcess:
            arguments = ("train", name, listen, *hosts.values())
            return await running.enter_async_context(started(name, pythons[name], *arguments))

        members = [await start(name, listen) for name, listen in hosts.items()]
        victim, *others = members
        identity = await victim.says("id")
        assert identity["system"] == "win32"
        for each in members:
            await each.says("begins", 3)

        async with aiohttp.ClientSession(f"http://{hosts['windows1']}", raise_for_status=True) as session:
            for page in ("/healthz", "/metrics"):
                async with session.get(page) as answer:
                    assert await answer.read()

        second = await start("windows1", free_address())
        assert "in use" in (await second.says("refused"))["refused"]

        victim.process.kill()
        for each in others:
            each.go_on()
        for each in others:
            await each.says("begins", 6)
        restarted = await start("windows1", hosts["windows1"])
        assert await restarted.says("id") == identity
        await restarted.says("begins", 6)
        members = [restarted, *others]
        for each in members:
            each.go_on()
        assert (await restarted.says("ended", ROUNDS - 1))["counted"]
        ends = [await each.says("model") for each in members]
        assert all(end == ends[0] for end in ends)
        assert ends[0]["error"] < 1e-3
        assert [await each.process.wait() for each in members] == [0] * 5

        again = [await start(name, listen) for name, listen in hosts.items() if name.startswith("windows")]
        assert [await each.says("model") for each in again] == ends[:2]
    sys.stdout.write("all is well\n")


if __name__ == "__main__":
    if sys.argv[1] == "--program":
        run_program(*sys.argv[2:])
    else:
        python = Path(sys.argv[1]).resolve()
        with tempfile.TemporaryDirectory() as folder:
            os.chdir(folder)
            asyncio.run(trial(["wine", str(python), "-P"]))
