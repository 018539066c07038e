"""Starting a subject in a process of its own, and watching what memory it takes."""

import dataclasses
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from tests.benchmarks.simulation.processes import children, proportional_bytes
from tests.benchmarks.simulation.subject import Measured

__all__ = ["SubjectFailed", "run_subject"]

ROOT = Path(__file__).parents[3]
_WATCH_SECONDS = 2.0  # to look takes a tenth of a second for processes that share gigabytes, and holds them up

# One thread, in the words of every library; where the workers of a peer find these modules; nobody calls home; and
# bytecode is kept, as it is where a package is installed.
_ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    "NVIDIA_TF32_OVERRIDE": "0",  # float32 for all, or the results would not prove equal work
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "XLA_FLAGS": "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1",
    "JAX_PLATFORMS": "cpu",
    "FLWR_TELEMETRY_ENABLED": "0",
    "PYTHONDONTWRITEBYTECODE": "",
}


class SubjectFailed(Exception):
    """The process of a subject did not come to its end."""


def run_subject(
    name: str, folder: Path, python: str = sys.executable, cores: int = 1, *, watch: bool = False, device: str = "cpu"
) -> Measured:
    """Measure a subject on so many cores. Raises SubjectFailed with all that it wrote.

    `watch`: see what memory its worker processes take as well. To look holds them up.
    """
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        process = subprocess.Popen(
            [python, "-m", "tests.benchmarks.simulation.subject", name, str(folder), str(cores), device],
            stdout=out, stderr=err, cwd=ROOT, env=os.environ | _ENVIRONMENT | {"PFL_PYTORCH_DEVICE": device},
        )  # fmt: skip
        peak = _watch(process) if watch else 0
        process.wait()
        out.seek(0)
        err.seek(0)
        if process.returncode:
            raise SubjectFailed(err.read())
        found = msgspec.json.decode(out.read().splitlines()[-1], type=Measured)
    return dataclasses.replace(found, peak_mb=max(found.peak_mb, peak / 1e6))


def _watch(process: subprocess.Popen[bytes]) -> int:
    """Wait for its end. The most memory seen of it and its children together; 0 if it has none.

    A process by itself knows its own peak exactly, so it is not looked at: that would hold it up.
    """
    peak = 0
    while True:
        try:
            process.wait(_WATCH_SECONDS)
        except subprocess.TimeoutExpired:
            if children(process.pid):
                peak = max(peak, proportional_bytes(process.pid))
        else:
            return peak
