"""Runs a command, and measures it together with all processes that it starts."""

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2pfl.course.runs.rehearsals import REHEARSAL, Rehearsal
from tests.benchmarks.flower import offline_environment
from tests.benchmarks.round_cost import end_group
from tests.benchmarks.simulation.processes import children, own_cpu_seconds, proportional_bytes

_SAMPLE_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Usage:
    cpu_seconds: float
    peak_bytes: int
    """The largest sum of the processes' proportional set sizes (PSS), in which a shared page counts once."""
    processes: int
    other_cores: float
    """The mean number of cores that the rest of the host used meanwhile."""


def measure(arguments: Sequence[object], folder: Path) -> Usage:
    """Run Python with these arguments in `folder`. Raises RuntimeError if it fails.

    The processes are sampled, because Ray does not wait for its workers, so their time never reaches a parent.
    """
    command = [sys.executable, *map(str, arguments)]
    seconds: dict[int, float] = {}
    peak, began, others_before = 0, time.monotonic(), _others_seconds()
    with ExitStack() as stack:
        output = stack.enter_context((folder / "output").open("wb"))
        variables = offline_environment(folder)
        process = subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=output, process_group=0)
        stack.callback(end_group, process)
        is_running = True
        while is_running:
            time.sleep(_SAMPLE_SECONDS)
            # WNOWAIT leaves an ended process in /proc, so the last sample has all of its time.
            is_running = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
            for pid in {process.pid, *children(process.pid), *seconds}:
                seconds[pid] = max(seconds.get(pid, 0.0), own_cpu_seconds(pid))
            peak = max(peak, proportional_bytes(process.pid))
    if process.returncode:
        said = (folder / "output").read_text("utf-8", "replace")[-3000:]
        raise RuntimeError(f"{' '.join(command)} has the exit code {process.returncode}:\n{said}")
    total = sum(seconds.values())
    others = max(0.0, _others_seconds() - others_before - total)
    return Usage(total, peak, len(seconds), others / (time.monotonic() - began))


def simulate(script: str, options: str, arguments: Sequence[object], folder: Path) -> tuple[Usage, Rehearsal]:
    """Measure `p2pfl simulate` with a script of this package."""
    path = Path(__file__).with_name(script)
    usage = measure(["-m", "p2pfl", "simulate", path, *options.split(), "--", *arguments], folder)
    [record] = folder.glob(f"runs/*/{REHEARSAL}")
    return usage, msgspec.json.decode(record.read_bytes(), type=Rehearsal)


def _others_seconds() -> float:
    """The CPU time of the host since its start, without that of this process."""
    user, nice, system, _idle, _waiting, hard, soft = map(int, Path("/proc/stat").read_text("ascii").split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK") - time.process_time()
