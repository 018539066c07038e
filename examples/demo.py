"""Trains in five processes, and compares the result with a simulation in one process: both models are the same.

One server and four clients train over encrypted WebSockets on this host. Each is `python -m p2pfl.node` with its own
identity and its own part of the digits. Then this process simulates the same course. Both models must be equal to the
last bit, and the accuracy must be at least 0.93. -v prints every event. Ctrl-C ends all processes properly.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl import load_config, prepare, simulate
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.params import model_hash

COURSE = Path(__file__).with_name("digits.toml")
CLIENTS = 4
ACCURACY = 0.93
ROUTINE = {"Listening", "PeerJoined", "PeerNamed", "RoundAsked", "RoundAnswered", "RoundCommitted"}  # kinds of events
VERBOSE = not {"-v", "--verbose"}.isdisjoint(sys.argv)

Row = dict[str, Any]  # one line of --json


async def main(home: Path) -> list[Row]:
    """Run the course in five processes. Returns their final reports, the server's first."""
    course = ("--course", str(COURSE), "--topology.n", str(CLIENTS + 1))
    async with node(home, "server", *course, "--listen", ":0") as server:
        rows = read(server, "server")
        address = (await anext(rows))["addresses"][0]
        print(f"the server listens at {address}; {CLIENTS} clients start, each in its own process")
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(follow(rows, "server"))]
            tasks += [group.create_task(client(home, f"client {n + 1}", address)) for n in range(CLIENTS)]
    return [task.result() for task in tasks]


async def client(home: Path, name: str, address: str) -> Row:
    async with node(home, name, "--peers", address) as process:
        return await follow(read(process, name), name)


@asynccontextmanager
async def node(home: Path, name: str, *options: str) -> AsyncIterator[Process]:
    """Run a process, and tell it to end if it is still running after the block. Its errors appear on our stderr."""
    command = [sys.executable, "-m", "p2pfl.node", *options, "--name", name, "--json"]
    command += ["--identity", str(home / name / "identity.key"), "--runs", str(home / name / "runs")]
    # In its own session, so that Ctrl-C reaches only this process, which then ends the others one by one.
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, start_new_session=True)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        try:
            async with asyncio.timeout(10):
                await process.communicate()
        except TimeoutError:
            process.kill()
            await process.wait()


async def read(process: Process, name: str) -> AsyncIterator[Row]:
    assert process.stdout is not None
    async for line in process.stdout:
        yield json.loads(line)
    if await process.wait():
        raise SystemExit(f"{name} failed with exit code {process.returncode}")


async def follow(rows: AsyncIterator[Row], name: str) -> Row:
    """Print the output of a process until it ends. Returns its report."""
    report: Row = {}
    async for row in rows:
        match row["kind"]:
            case "round":
                accuracy = row["metrics"]["accuracy"]
                print(f"round {row['round']:3}  accuracy {accuracy:.4f}  {'█' * round(40 * accuracy)}")
            case "event" if VERBOSE or not (row["event"] in ROUTINE or "said goodbye" in row["text"]):
                print(f"{name}: {row['text']}")
            case "report":
                report = row
    return report


def compare(reports: list[Row]) -> int:
    """Simulate the same course, and compare all models. Returns the exit code."""
    print(f"\nthe same course, simulated in this process on virtual time ({COURSE.name}, {CLIENTS + 1} seats) ...")
    make_reproducible()
    config = load_config(COURSE)
    outcome = simulate(prepare(replace(config, topology=replace(config.topology, n=CLIENTS + 1))))
    deployed, simulated = {report["model_hash"] for report in reports}, model_hash(outcome.params)
    accuracy = reports[0]["metrics"]["accuracy"]
    print(f"{len(reports)} processes  {', '.join(sorted(deployed))}")
    print(f"simulation   {simulated}")
    print(f"the models are {'EQUAL' if deployed == {simulated} else 'NOT EQUAL'}, test accuracy {accuracy:.4f}")
    print(f"next: {shlex.quote(sys.executable)} -m p2pfl simulate digits --live")
    return 0 if deployed == {simulated} and accuracy >= ACCURACY else 1


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfl-demo-") as folder:
        try:
            sys.exit(compare(asyncio.run(main(Path(folder)))))
        except KeyboardInterrupt:
            print("\ninterrupted; all processes have said goodbye")
            sys.exit(130)
