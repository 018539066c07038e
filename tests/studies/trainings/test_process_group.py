"""Limits and the end of a process group, with real processes."""

import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from p2pfl.errors import CourseError
from p2pfl.studies.trainings import process_group
from p2pfl.studies.trainings.process_group import TrainingLimits, run_limited

pytestmark = pytest.mark.slow
SLEEPERS = ["/bin/sh", "-c", "trap '' TERM; sleep 300 & echo $$ $!; wait"]


def until(holds: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.02)


def is_gone(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def assert_all_end(log: Path) -> None:
    child, grandchild = map(int, log.read_text().split())
    until(lambda: is_gone(child) and is_gone(grandchild))


def test_the_limit_on_time_ends_the_whole_group(tmp_path: Path) -> None:
    with pytest.raises(CourseError, match=r"training\.hours"):
        asyncio.run(run_limited(SLEEPERS, tmp_path / "log", TrainingLimits(hours=1 / 3600)))
    assert_all_end(tmp_path / "log")


def test_the_memory_of_a_grandchild_counts(tmp_path: Path) -> None:
    hog = "import time; held = b'x' * 10**8; time.sleep(60)"
    command = ["/bin/sh", "-c", '"$0" -c "$1" & echo $$ $!; wait', sys.executable, hog]
    with pytest.raises(CourseError, match=r"training\.memory_gb"):
        asyncio.run(run_limited(command, tmp_path / "log", TrainingLimits(memory_gb=0.08)))
    assert_all_end(tmp_path / "log")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which pages are shared")
def test_pages_that_forks_share_count_once(tmp_path: Path) -> None:
    forks = "import os, time; held = b'x' * 10**8; os.fork(); os.fork(); time.sleep(1)"
    limits = TrainingLimits(memory_gb=0.25)
    assert asyncio.run(run_limited([sys.executable, "-c", forks], tmp_path / "log", limits)) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which pages belong to files")
def test_a_mapped_file_does_not_count_but_shared_memory_does(tmp_path: Path) -> None:
    reader = "import mmap, time, zlib; pages = mmap.mmap({}, 10**8); zlib.crc32(pages); time.sleep(1)"
    limits = TrainingLimits(memory_gb=0.06)
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as file:  # /tmp may be in memory
        file.truncate(10**8)
        command = [sys.executable, "-c", reader.format(f"(file := open({file.name!r}, 'r+b')).fileno()")]
        assert asyncio.run(run_limited(command, tmp_path / "log", limits)) == 0
    with pytest.raises(CourseError, match="memory_gb"):
        asyncio.run(run_limited([sys.executable, "-c", reader.format(-1)], tmp_path / "log", limits))


@pytest.mark.smoke
def test_the_limit_holds_where_shared_pages_are_not_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "_PAGE_TOTALS", str(tmp_path / "missing"))
    monkeypatch.setattr(psutil.Process, "memory_full_info", Mock(side_effect=psutil.AccessDenied))
    with pytest.raises(CourseError, match=r"training\.memory_gb"):
        asyncio.run(run_limited(["sleep", "10"], tmp_path / "log", TrainingLimits(memory_gb=1e-6)))


@pytest.mark.smoke
def test_a_child_that_exits_leaves_nothing(tmp_path: Path) -> None:
    command = ["/bin/sh", "-c", "sleep 300 & echo $$ $!; exit 7"]
    assert asyncio.run(run_limited(command, tmp_path / "log", TrainingLimits())) == 7
    assert_all_end(tmp_path / "log")


def test_a_killed_parent_leaves_no_orphan(tmp_path: Path) -> None:
    program = f"from {run_limited.__module__} import *; import asyncio, pathlib, sys\n"
    program += "asyncio.run(run_limited(sys.argv[2:], pathlib.Path(sys.argv[1]), TrainingLimits()))"
    (log := tmp_path / "log").touch()
    with subprocess.Popen([sys.executable, "-c", program, log, *SLEEPERS]) as parent:
        try:
            until(log.read_text)
        finally:
            parent.kill()
    assert_all_end(log)
