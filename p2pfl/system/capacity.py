"""The memory, the CPUs, the GPUs and the open files that this process may use.

On Linux, a container, a service or a job of a cluster may have less than its host. Its control group says how much, and
the limits of all groups above it apply too.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from p2pfl.errors import ConfigError

__all__ = [
    "allow_open_files",
    "available_cpus",
    "free_ram_bytes",
    "gpu_share",
    "peak_ram_bytes",
    "ram_bytes",
    "thread_share",
]

_MEMBERSHIPS = Path("/proc/self/cgroup")
_GROUPS = Path("/sys/fs/cgroup")
_MEMORY_FILES = (  # of versions 2 and 1: a group's limit, its use, and the entry of memory.stat for cached files
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)
_OWN_FILES = 16  # any process needs about so many for itself
_SPARE_FILES = 512  # for those that the calling program has open, as a notebook does


@cache
def ram_bytes() -> int:
    """Bytes of memory on this host, or the limit of this process's control group if that is less."""
    if hasattr(os, "sysconf"):
        size = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    else:
        import psutil  # noqa: PLC0415 - slow to import, and only Windows needs it

        size = psutil.virtual_memory().total
    for group in _control_groups("memory"):
        for limit in _numbers(group / "memory.max") or _numbers(group / "memory.limit_in_bytes"):
            size = min(size, limit)
    return size


def free_ram_bytes() -> int:
    """Bytes of memory that can still be used without swapping, within the limits of this process's control groups."""
    import psutil  # noqa: PLC0415 - slow to import

    free: int = psutil.virtual_memory().available
    for group in _control_groups("memory"):
        for limit, used, cached in _MEMORY_FILES:
            match _numbers(group / limit, group / used):
                case [most, taken]:  # `taken` includes cached files, which the system drops when it must
                    with suppress(OSError, ValueError):  # some sandboxes have no such entry
                        words = (group / "memory.stat").read_text("ascii").split()
                        taken -= int(words[words.index(cached) + 1])
                    free = min(free, most - taken)
    return free


def peak_ram_bytes() -> int:
    """The most memory that this process, or a child of it that has ended, has had so far, on Linux."""
    import resource  # noqa: PLC0415 - only POSIX has it

    return 1024 * max(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))


def available_cpus() -> int:
    """The number of CPUs that this process may use, from its affinity and the quota of its control group."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _control_groups("cpu"):
        match _numbers(group / "cpu.max") or _numbers(group / "cpu.cfs_quota_us", group / "cpu.cfs_period_us"):
            case [quota, period] if quota > 0:  # version 1 writes -1 for no limit
                allowed = min(allowed, max(1, round(quota / period)))
    return allowed


def allow_open_files(children: int, each: int) -> None:
    """Raise the soft limit, which is 256 on macOS, so that `each` files can stay open for each child process.

    Raises ConfigError if the hard limit is too low for them.
    """
    import resource  # noqa: PLC0415 - only POSIX has it

    needed = children * each + _OWN_FILES
    wanted = needed + _SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        if hard < needed:
            raise ConfigError(
                f"{children} processes need {needed} open files, but the hard limit is {hard}; start fewer, or raise "
                "that limit (ulimit -Hn), which may need an administrator"
            )
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def thread_share(processes: int) -> dict[str, str]:
    """The variable with which so many child processes divide the CPUs, unless the user has set it."""
    return {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(max(1, available_cpus() // processes)))}


def gpu_share(index: int) -> dict[str, str]:
    """The variables with which child processes get the visible GPUs in turn, and leave room for each other there."""
    variables = {"XLA_PYTHON_CLIENT_PREALLOCATE": os.environ.get("XLA_PYTHON_CLIENT_PREALLOCATE", "false")}
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if devices := _installed_gpus() if visible is None else visible.replace(",", " ").split():
        variables["CUDA_VISIBLE_DEVICES"] = devices[index % len(devices)]
    return variables


@cache
def _installed_gpus() -> list[str]:
    """The numbers of NVIDIA's devices. Asking torch would load it."""
    try:
        listed = subprocess.run(["nvidia-smi", "--list-gpus"], capture_output=True, check=True, timeout=30).stdout
    except OSError, subprocess.SubprocessError:  # the host has no working driver
        return []
    return [str(number) for number in range(sum(line.startswith(b"GPU ") for line in listed.splitlines()))]


def _control_groups(controller: str) -> Iterator[Path]:
    """The folders of this process's group and of those above it. A container may see only the topmost, as its own."""
    yield _GROUPS
    with suppress(OSError):  # the system has no control groups
        for line in _MEMBERSHIPS.read_text("utf-8", "surrogateescape").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers:  # version 2 has one tree for all
                root = _GROUPS
            elif controller in controllers.split(","):
                root = _GROUPS / controller
            else:
                continue
            group = Path(name.lstrip("/"))
            yield from (root / each for each in (group, *group.parents))


def _numbers(*files: Path) -> list[int]:
    """The numbers in files of a control group; none if a file is missing, or says "max" for no limit."""
    try:
        return [int(word) for file in files for word in file.read_text("ascii").split()]
    except OSError, ValueError:
        return []
