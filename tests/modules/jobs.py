"""Starts the ranks of a job as processes, with the variables that a launcher sets."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.end_to_end.process import free_port

ROOT = Path(__file__).parents[2]


def run_job(module, size, folder, *arguments, seconds=240):
    """Run `python -m module` on each rank, in the folder. Returns the exit codes and the outputs."""
    shared = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "WORLD_SIZE": str(size),
        "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": str(ROOT),
    }
    logs = [folder / f"rank{rank}.log" for rank in range(size)]
    with ExitStack() as stack:
        ranks = []
        for rank, log in enumerate(logs):
            process = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=folder,
                env={**os.environ, **shared, "RANK": str(rank), "LOCAL_RANK": str(rank)},
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
            )
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        try:
            codes = [process.wait(seconds) for process in ranks]
        except subprocess.TimeoutExpired:
            codes = [process.poll() for process in ranks]
    return codes, [log.read_text() for log in logs]
