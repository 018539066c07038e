"""The CPU time and the wall time of members as processes, beside release 0.7.0, in which they were threads."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from tests.benchmarks.against_release.trees import export

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
RELEASE = "b6a50ddf"
CASES = {
    "5 members": [ROOT / "examples/train.py", "--nodes", "5"],
    "20 members": [ROOT / "examples/train.py", "--nodes", "20", "--", "--rounds", "5"],
    "6 members that mostly train": [HERE / "convolutions.py", "--nodes", "6"],
    "5 members, ten idle hours": [HERE / "sleeper.py", "--nodes", "5", "--", "100", "10", "3600"],
}
_MOST_CPU, _MOST_WALL = 1.3, 0.65


def add_options(parser):
    parser.add_argument("--repeat", type=int, default=3)


def seconds(source, arguments):
    """The CPU time and the wall time of one simulation with the package in `source`, on one thread for each member."""
    command = [sys.executable, "-m", "p2pfl", "simulate", *arguments]
    variables = os.environ | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        before = os.times()
        subprocess.run(command, cwd=folder, env=variables, capture_output=True, check=True)
        *_, user, system, wall = (end - start for start, end in zip(before, os.times(), strict=True))
    return user + system, wall


def run(options):
    misses = []
    with tempfile.TemporaryDirectory() as folder:
        release = export(RELEASE, Path(folder, "release"))
        for source in (release, ROOT):  # compiles the libraries
            seconds(source, [ROOT / "examples/train.py", "--", "--rounds", "1"])
        print("| | CPU seconds | ratio | wall seconds | ratio |\n|---|---:|---:|---:|---:|")
        for name, arguments in CASES.items():
            runs = [(*seconds(release, arguments), *seconds(ROOT, arguments)) for _ in range(options.repeat)]
            old_cpu, old_wall, cpu, wall = map(median, zip(*runs, strict=True))
            print(f"| {name} | {cpu:.1f} | {cpu / old_cpu:.2f} | {wall:.1f} | {wall / old_wall:.2f} |", flush=True)
            if cpu > _MOST_CPU * old_cpu or ("mostly train" in name and wall > _MOST_WALL * old_wall):
                misses.append(f"{name} take too long")
    return misses
