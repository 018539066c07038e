"""The CPU time of an idle virtual hour of four members, beside that of an earlier commit.

python -m tests.benchmarks.idle_group [COMMIT_OR_FOLDER]

A network with `loss`, `delay` or `lines` costs more, because it keeps pinging; see docs/how-to/simulate-a-protocol.md.
"""

import asyncio
import itertools
import logging
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from p2pfl import Group, MemoryNetwork, Node, run_virtual

RELEASE = "0d1d0296"
CASES = ("all train", "three wait", "one is dead")
HOSTS = [f"host{number}" for number in range(4)]
HOUR = 3600


async def idle_hour(case: str, folder: Path | None) -> float:
    """The CPU seconds of the first hour after a sum."""
    network = MemoryNetwork(seed=0, latency_ms=10)
    summed = asyncio.Barrier(len(HOSTS) + 1)

    async def member(name: str) -> None:
        node = Node(transport=network.transport(), listen=name, name=name)
        async with node, Group(node, peers=HOSTS, folder=folder and folder / name) as group:
            for seconds in (0, HOUR / 8):  # after so long a step, nobody is late within an hour
                await asyncio.sleep(seconds)
                assert await group.sum(1) == len(HOSTS)
            await summed.wait()
            if case == "three wait" and name != HOSTS[-1]:
                await group.sum(1)
            else:
                await asyncio.sleep(2 * HOUR)

    async with asyncio.TaskGroup() as tasks:
        members = [tasks.create_task(member(name)) for name in HOSTS]
        await summed.wait()
        if case == "one is dead":
            network.kill(HOSTS[-1], silently=True)
            members.pop().cancel()
        began = time.process_time()
        await asyncio.sleep(HOUR)
        seconds = time.process_time() - began
        for task in members:
            assert task.cancel(), "a member has ended within the hour"
    return seconds


def measure(tree: Path, case: str, *, has_folders: bool) -> float:
    """Run this file with the p2pfl of a source tree."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-P", __file__, case, folder if has_folders else ""]
        return float(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tree)}))


def compare(release: str = RELEASE) -> None:
    from tests.benchmarks.against_release.trees import ROOT, export  # an exported tree has no tests

    print("| case | folders | release, s | now, s | ratio |\n|---|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder:
        trees = export(release, Path(folder, "release")), ROOT
        for case, has_folders in itertools.product(CASES, (False, True)):
            old, new = (measure(tree, case, has_folders=has_folders) for tree in trees)
            print(f"| {case} | {'yes' if has_folders else 'no'} | {old:.2f} | {new:.3f} | 1/{old / new:.0f} |")


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    match sys.argv[1:]:
        case [case, folder]:
            print(run_virtual(idle_hour(case, Path(folder) if folder else None)))
        case arguments:
            compare(*arguments)
