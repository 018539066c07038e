"""Five peers run train.py, and train one model together. Their leader is killed, and the others end with one model.

Each peer is `python -m p2pfl.node train.py` on this host, with its own folder and its own part of the digits. Updates
are masked, so peers see only sums. The survivors' models must be equal to the last bit, and the accuracy must be at
least 0.93. Ctrl-C ends all processes.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import socket
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl import NetworkKey

SCRIPT = Path(__file__).with_name("train.py")
PEERS = 5
FATAL_ROUND = 10
ACCURACY = 0.93


async def main(home: Path) -> dict[str, str]:
    """Run the script in five processes. Returns the last line of each survivor, by name."""
    NetworkKey.generate().save(home / "network.key")
    with ExitStack() as held:
        ports = [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(PEERS)]
    hosts = [f"127.0.0.1:{port}" for port in ports]
    print(f"{PEERS} sites start {SCRIPT.name}, each in its own process")
    said: set[str] = set()
    async with asyncio.TaskGroup() as group:
        tasks = {f"site-{index}": group.create_task(peer(home, hosts, index, said)) for index in range(PEERS)}
    return {name: task.result() for name, task in tasks.items() if task.result()}


async def peer(home: Path, hosts: list[str], index: int, said: set[str]) -> str:
    """Run one process. `said`: the warnings that any peer has given."""
    name = f"site-{index}"
    command = [sys.executable, "-m", "p2pfl.node", str(SCRIPT), "--network-key", "network.key", "--peers", *hosts]
    command += ["--listen", hosts[index], "--folder", f"state-{index}"]  # on real hosts, the defaults do
    command += ["--name", name]  # or warnings would call this site by its address
    variables = {**os.environ, "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
    # In its own session, so that Ctrl-C reaches only this process, which then ends the others.
    process = await asyncio.create_subprocess_exec(
        *command, cwd=home, env=variables, stdout=PIPE, stderr=STDOUT, start_new_session=True
    )
    try:
        return await follow(process, name, said)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def follow(process: Process, name: str, said: set[str]) -> str:
    """Print the rounds that a peer leads, and kill it after the fatal one. Returns the last line of a survivor."""
    assert process.stdout is not None
    line = ""
    async for raw in process.stdout:
        line = raw.decode().strip()
        if line.startswith("round"):
            print(f"{line}  {name} leads  {'█' * round(30 * float(line.split()[-1]))}")
        elif not line.startswith("model") and line not in said:
            said.add(line)
            print(line)
        if line.startswith(f"round {FATAL_ROUND} "):
            process.kill()
            print(f"{name} is killed, and never returns")
            return ""
    if await process.wait():
        raise SystemExit(f"{name} failed with exit code {process.returncode}")
    return line


def compare(models: dict[str, str]) -> int:
    """Print the model of each survivor. Returns the exit code."""
    print()
    for name, line in models.items():
        print(f"{name}  {line}")
    are_equal = len(set(models.values())) == 1
    print(f"the models of the {len(models)} survivors are {'EQUAL' if are_equal else 'NOT EQUAL'}")
    print(f"next: {shlex.join([sys.executable, '-m', 'p2pfl', 'simulate', str(SCRIPT)])} --nodes 5 --baselines")
    return 0 if are_equal and len(models) == PEERS - 1 and float(line.split()[-1]) >= ACCURACY else 1


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfl-demo-") as folder:
        try:
            sys.exit(compare(asyncio.run(main(Path(folder)))))
        except KeyboardInterrupt:
            print("\ninterrupted; all processes have ended")
            sys.exit(130)
