"""Runs a command in a process group that has limits, and never outlives this process. It is no sandbox."""

import asyncio
import os
import re
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen

import psutil

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import CourseError
from p2pfl.system.capacity import ram_bytes

__all__ = ["TrainingLimits", "TrainingStopped", "run_limited"]

# The pipe closes however this process dies. A thread of the child would not do: native code may hold its GIL.
_WATCHDOG = ("/bin/sh", "-c", "trap '' HUP INT TERM; read line; kill -s KILL 0")
_POLL_SECONDS = 0.25
_PAGE_TOTALS = "/proc/{pid}/smaps_rollup"


class TrainingStopped(CourseError):
    """A training has not come to its end at this site. The text of the error stays there."""

    def __init__(self, details: str, cause: str, *, is_refusal: bool = False) -> None:
        super().__init__(details)
        self.cause = cause
        """Words for the other parties, which cannot quote the data."""
        self.is_refusal = is_refusal


@dataclass(frozen=True, slots=True)
class TrainingLimits:
    """The table [training] of site.toml."""

    slots: int = bounded(1, least=1)
    """The number of trainings that run at once."""
    hours: float = bounded(24.0, above=0)
    """The longest time for which the process of a training runs."""
    memory_gb: float = bounded(0.0, least=0)
    """The most memory of one training; 0: half of this host's."""

    def __post_init__(self) -> None:
        check_bounds(self, "training")


async def run_limited(command: Sequence[str], log: Path, limits: TrainingLimits) -> int:
    """Run a command, and then kill all that it has started. Returns its exit code; raises TrainingStopped."""
    end, memory = time.monotonic() + 3600 * limits.hours, 1e9 * limits.memory_gb or ram_bytes() / 2
    with (
        log.open("ab") as output,
        Popen(_WATCHDOG, stdin=PIPE, stdout=output, stderr=output, process_group=0) as watchdog,  # noqa: ASYNC220 - uvloop has no process_group
        Popen(command, stdin=DEVNULL, stdout=output, stderr=output, process_group=watchdog.pid) as child,  # noqa: ASYNC220 - as above
    ):
        try:
            while (code := child.poll()) is None:
                if time.monotonic() > end:
                    raise _over_limit(f"{limits.hours:g} hours", "hours")
                if await _holds_more(watchdog.pid, memory):
                    raise _over_limit(f"{memory / 1e9:.3g} GB of memory", "memory_gb")
                await asyncio.sleep(_POLL_SECONDS)
            return code
        finally:
            child.kill()  # it may have left the group
            os.killpg(watchdog.pid, signal.SIGKILL)


def _over_limit(amount: str, key: str) -> TrainingStopped:
    details = f"the training took over {amount}; raise training.{key} in site.toml, and start the service again"
    return TrainingStopped(details, f"its training took over {amount}, which is its limit training.{key}")


async def _holds_more(group: int, limit: float) -> bool:
    """Whether a process group holds more than `limit` bytes. Pages that its processes share count once."""
    if _total(group, _resident_bytes) <= limit:  # an upper bound, which is much quicker to read
        return False
    return await asyncio.to_thread(_total, group, _unreclaimable_bytes) > limit


def _total(group: int, measure: Callable[[psutil.Process], int]) -> int:
    total = 0
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):  # it has just ended
            total += measure(psutil.Process(pid)) if os.getpgid(pid) == group else 0
    return total


def _resident_bytes(process: psutil.Process) -> int:
    return int(process.memory_info().rss)


def _unreclaimable_bytes(process: psutil.Process) -> int:
    """As `_proportional_bytes`, without mapped files, whose pages the kernel drops when it needs the memory.

    Shared memory, as that of a DataLoader's workers, has no disk behind it, and so it counts.
    """
    try:
        totals = Path(_PAGE_TOTALS.format(pid=process.pid)).read_text()
    except OSError:
        totals = ""
    kilobytes = re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", totals, re.MULTILINE)
    if not kilobytes:  # only Linux tells the kinds apart, since 5.3
        return _proportional_bytes(process)
    return 1024 * sum(map(int, kilobytes))


def _proportional_bytes(process: psutil.Process) -> int:
    """A process's own pages and its part of the shared ones. Where the system does not tell that, all its pages."""
    try:
        found = process.memory_full_info()
    except psutil.AccessDenied:
        return _resident_bytes(process)
    return int(getattr(found, "pss", found.rss))
