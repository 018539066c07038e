"""A row of the benchmark, and the tools that measure one."""

import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]


@dataclass(frozen=True, slots=True)
class Row:
    """One thing that a user runs. Each module of this package lists its own in `ROWS`."""

    name: str
    measure: Callable[[Path], tuple[float, float]]
    """Runs once in a folder, checks the result, and returns the figure of p2pfl and that of the baseline."""
    baseline: str
    """A few words for the table."""
    target: float
    """The largest ratio of the two figures that passes."""
    unit: str = "CPU s"
    prepare: Callable[[Path], object] | None = None
    """Fills a folder once, for all runs of the adjacent rows that name it. Without it, each run gets an empty folder.

    It may return a context manager, which then lasts as long as these rows.
    """


@dataclass(frozen=True, slots=True)
class Finished:
    """A command that has ended well."""

    cpu_seconds: float
    """With its imports, and with the children for which it has waited."""
    wall_seconds: float
    output: str


def environment(variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """The variables of a measured process: this tree's code, on one thread."""
    found = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), **(variables or {})}
    found.pop("PYTHONDONTWRITEBYTECODE", None)  # or each process would compile the package
    return found


def python(folder: Path, *arguments: object, variables: Mapping[str, str] | None = None) -> Finished:
    """Run a new Python in `folder`. Raises RuntimeError if it fails."""
    command = [sys.executable, *map(str, arguments)]
    cpu_before = children_seconds()
    began = time.monotonic()
    done = subprocess.run(command, cwd=folder, env=environment(variables), capture_output=True, text=True, check=False)
    wall_seconds = time.monotonic() - began
    if done.returncode:
        raise RuntimeError(
            f"{command} has the exit code {done.returncode}:\n{done.stdout[-1000:]}{done.stderr[-3000:]}"
        )
    return Finished(children_seconds() - cpu_before, wall_seconds, done.stdout)


def p2pfl(folder: Path, *arguments: object, variables: Mapping[str, str] | None = None) -> Finished:
    """Run a command of p2pfl in `folder`."""
    return python(folder, "-m", "p2pfl", *arguments, variables=variables)


def children_seconds() -> float:
    """The CPU time of all child processes that have ended so far."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
