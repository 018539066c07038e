"""The meter of the benchmark of simulated scripts."""

import sys
from pathlib import Path

import pytest

from tests.benchmarks.scripts.usage import measure

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the counters are those of Linux")]

# As Ray does, the parent lets the kernel reap its worker, which lives in a process group of its own.
UNWAITED_WORKER = """
import os, signal, time
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
reader, writer = os.pipe()
if os.fork():
    os.close(writer)
    os.read(reader, 1)
else:
    os.setsid()
    memory = b"x" * 50_000_000
    while time.process_time() < 0.3:
        pass
    time.sleep(1)
"""


def test_a_worker_that_nobody_waits_for_is_counted(tmp_path: Path) -> None:
    usage = measure(["-c", UNWAITED_WORKER], tmp_path)
    assert usage.processes == 2
    assert usage.cpu_seconds > 0.25
    assert usage.peak_bytes > 50_000_000


@pytest.mark.smoke
def test_a_failed_command_is_not_measured(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="exit code 1:\nno data"):
        measure(["-c", "raise SystemExit('no data')"], tmp_path)
