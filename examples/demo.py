"""Five peers train one model in secret. Their leader is killed on the way, and the others end with one model.

Each peer is `python -m p2pfl.node` on this host, with its own identity and its own part of the digits. Updates are
masked by secret sharing, so peers see only sums. The survivors' models must be equal to the last bit, and the accuracy
must be at least 0.93. -v prints every event. Ctrl-C ends all processes properly.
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
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl import Identity

COURSE = Path(__file__).with_name("peers.toml")
PEERS = 5
FATAL_ROUND = 10
ACCURACY = 0.93
VERBOSE = not {"-v", "--verbose"}.isdisjoint(sys.argv)

Row = dict[str, Any]  # one line of --json


async def main(home: Path) -> dict[str, Row]:
    """Run the course in five processes. Returns the final reports of the survivors, by name."""
    async with node(home, "peer 0", "--course", str(COURSE), "--listen", ":0") as author:
        assert author.stdout is not None
        address = json.loads(await author.stdout.readline())["addresses"][0]
        print(f"peer 0 starts the course at {address}; {PEERS - 1} more peers join, each in its own process")
        async with asyncio.TaskGroup() as group:
            tasks = {"peer 0": group.create_task(follow(author, "peer 0"))}
            tasks |= {f"peer {seat}": group.create_task(join(home, seat, address)) for seat in range(1, PEERS)}
    return {name: report for name, task in tasks.items() if (report := task.result())}


async def join(home: Path, seat: int, address: str) -> Row:
    async with node(home, f"peer {seat}", "--peers", address, "--seat", str(seat)) as process:
        return await follow(process, f"peer {seat}")


@asynccontextmanager
async def node(home: Path, name: str, *options: str) -> AsyncIterator[Process]:
    """Run a process, and tell it to end if it is still running after the block. Its errors appear on our stderr."""
    command = [sys.executable, "-m", "p2pfl.node", *options, "--name", name, "--json"]
    command += ["--identity", str(home / name / "identity.key"), "--runs", str(home / name / "runs")]
    ids = [Identity.load_or_create(home / f"peer {seat}" / "identity.key").peer_id for seat in range(PEERS)]
    command += ["--allow", *ids]  # so a leader cannot fill a sum with nodes of its own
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


async def follow(process: Process, name: str) -> Row:
    """Print the rounds that a peer leads, and kill it if it leads the fatal one. Returns its report, if it survives."""
    assert process.stdout is not None
    report: Row = {}
    async for line in process.stdout:
        match json.loads(line):
            case {"kind": "round", "round": number, "metrics": {"accuracy": accuracy}}:  # only the leader measures
                print(f"round {number:3}  {name} leads  accuracy {accuracy:.4f}  {'█' * round(40 * accuracy)}")
                if number == FATAL_ROUND:
                    process.kill()
                    print(f"{name} is killed, and never returns")
                    return {}
            case {"kind": "event", "text": text} if VERBOSE:
                print(f"{name}: {text}")
            case {"kind": "report"} as row:
                report = row
    if await process.wait():
        raise SystemExit(f"{name} failed with exit code {process.returncode}")
    return report


def compare(reports: dict[str, Row]) -> int:
    """Print the model of each survivor. Returns the exit code."""
    print()
    for name, report in reports.items():
        accuracy = report["verdict"]["quality"]["metrics"]["accuracy"]
        print(f"{name}  {report['model_hash']}  test accuracy {accuracy:.4f}")
    are_equal = len({report["model_hash"] for report in reports.values()}) == 1
    print(f"the models of the {len(reports)} survivors are {'EQUAL' if are_equal else 'NOT EQUAL'}")
    print(f"next: {shlex.quote(sys.executable)} -m p2pfl init --peers --data YOURS.csv")
    return 0 if are_equal and len(reports) == PEERS - 1 and accuracy >= ACCURACY else 1


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfl-demo-") as folder:
        try:
            sys.exit(compare(asyncio.run(main(Path(folder)))))
        except KeyboardInterrupt:
            print("\ninterrupted; all processes have said goodbye")
            sys.exit(130)
