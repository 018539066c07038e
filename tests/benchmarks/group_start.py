"""Measures the CPU time of imports before a script's first round, beside a release.

Three members with folders and a torch model run in one process, which has loaded torch. The .pyc files are warm. A
garbage collection counts for the import that it interrupts; the last row shows that no cost has only moved elsewhere.

Half of the time of p2pfl's own imports goes into making dataclasses that a group needs.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

from tests.benchmarks.against_release.trees import RELEASE, ROOT, BenchError, export
from tests.end_to_end.process import free_port

_SCRIPT = """
import asyncio, importlib._bootstrap as importing, json, sys, threading, time
import torch

load = importing._find_and_load_unlocked
seconds, nested, early = {}, {}, {}

def timed(name, *rest):
    stack = nested.setdefault(threading.get_ident(), [0])
    stack.append(0)
    began = time.thread_time()
    try:
        return load(name, *rest)
    finally:
        took = time.thread_time() - began
        seconds[name] = took - stack.pop()
        stack[-1] += took

async def member(number, address):
    model = torch.nn.Linear(2, 2)
    async with p2pfl.Group(peers=sys.argv[1:], listen=address, folder=str(number)) as group:
        async for round in group.rounds(model, 2):
            if not early:
                early.update(seconds)
            model.weight.data += 1
            await round.average()

async def main():
    await asyncio.gather(*(member(*each) for each in enumerate(sys.argv[1:])))

importing._find_and_load_unlocked = timed
began = time.process_time()
import p2pfl
asyncio.run(main())
print(json.dumps({"early": early, "late": sorted(seconds.keys() - early), "cpu": time.process_time() - began}))
"""


def run_group(tree: Path) -> Any:
    """`early`: the seconds of each import before the first round. `late`: the later imports. `cpu`: all seconds."""
    command = [sys.executable, "-c", _SCRIPT, *(f"127.0.0.1:{free_port()}" for _ in range(3))]
    with tempfile.TemporaryDirectory() as folder:
        variables = {**os.environ, "PYTHONPATH": str(tree), "HOME": folder, "OMP_NUM_THREADS": "1"}
        done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=120)
    if done.returncode:
        raise BenchError(f"the group has failed in {tree}:\n{done.stderr}")
    return json.loads(done.stdout)


def _figures(tree: Path) -> dict[str, float]:
    found = run_group(tree)
    own = [seconds for name, seconds in found["early"].items() if name.partition(".")[0] == "p2pfl"]
    return {
        "p2pfl's modules": len(own),
        "their imports, ms": 1000 * sum(own),
        "with their libraries, ms": 1000 * sum(found["early"].values()),
        "all until the end of two rounds, ms": 1000 * found["cpu"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", default=RELEASE, metavar="REV_OR_DIR", help="a commit or a checkout (%(default)s)")
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    if options.repeats < 1:
        parser.error("--repeats must be at least 1")
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder:
        try:
            trees = [export(options.release, Path(folder, "release")), export(str(ROOT), Path(folder, "today"))]
            pairs = [[_figures(tree) for tree in trees] for _ in range(options.repeats)]
        except BenchError as error:
            raise SystemExit(f"error: {error}") from None
    print("| | release | today | ratio |\n|---|---:|---:|---:|")
    for name in pairs[0][0]:
        old, new = (median(run[name] for run in runs) for runs in zip(*pairs, strict=True))
        print(f"| {name} | {old:.0f} | {new:.0f} | {new / old:.2f} |")


if __name__ == "__main__":
    main()
