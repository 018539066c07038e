"""Containers, services and jobs of a cluster have less memory and fewer CPUs than their host."""

import os
import resource
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from p2pfl.data.limits import SizeLimit
from p2pfl.errors import ConfigError
from p2pfl.link.base import LinkLimits
from p2pfl.system import capacity
from p2pfl.system.capacity import allow_open_files, available_cpus, ram_bytes

GIB = 1 << 30
VERSION_1 = "4:memory:/docker/a\n2:cpu,cpuacct:/docker/a\n1:name=systemd:/other\n0::/\n"
Confine = Callable[[str | None, dict[str, object]], None]


@pytest.fixture(autouse=True)
def _afresh() -> Iterator[None]:
    ram_bytes.cache_clear()
    yield
    ram_bytes.cache_clear()


@pytest.fixture
def confine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Confine:
    """Puts this process into control groups with the given files, on a host with 16 GiB and 8 CPUs."""
    monkeypatch.setattr("os.sysconf", {"SC_PHYS_PAGES": 4 << 20, "SC_PAGE_SIZE": 4096}.get)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(8)), raising=False)
    monkeypatch.setattr(capacity, "_MEMBERSHIPS", tmp_path / "memberships")
    monkeypatch.setattr(capacity, "_GROUPS", tmp_path)

    def write(memberships: str | None, files: dict[str, object]) -> None:
        if memberships is not None:
            (tmp_path / "memberships").write_text(memberships)
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{content}\n")

    return write


@pytest.mark.parametrize(
    ("memberships", "files", "gib", "cpus"),
    [
        pytest.param(None, {}, 16, 8, id="no control groups"),
        pytest.param("0::/\n", {"memory.max": "max", "cpu.max": "max 100000"}, 16, 8, id="no limit"),
        pytest.param("0::/\n", {"memory.max": 99 * GIB, "cpu.max": "9900000 100000"}, 16, 8, id="more than the host"),
        pytest.param("0::/\n", {"memory.max": 2 * GIB, "cpu.max": "10000 100000"}, 2, 1, id="container"),
        pytest.param(
            "0::/job/step\n",
            {"job/memory.max": 3 * GIB, "job/step/memory.max": 5 * GIB, "job/step/cpu.max": "200000 100000"},
            3,
            2,
            id="nested groups",
        ),
        pytest.param(
            VERSION_1,
            {"memory/memory.limit_in_bytes": 4 * GIB, "cpu/cpu.cfs_quota_us": 300000, "cpu/cpu.cfs_period_us": 100000},
            4,
            3,
            id="container of version 1",
        ),
        pytest.param(
            VERSION_1,
            {"memory/other/memory.limit_in_bytes": GIB, "cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000},
            16,
            8,
            id="no limit in version 1",
        ),
    ],
)
def test_the_lowest_limit_counts(
    confine: Confine, memberships: str | None, files: dict[str, object], gib: int, cpus: int
) -> None:
    confine(memberships, files)
    assert (ram_bytes(), available_cpus()) == (gib * GIB, cpus)


def test_packets_and_data_files_get_a_share_of_a_container(confine: Confine, tmp_path: Path) -> None:
    confine("0::/\n", {"memory.max": 3 * GIB})
    assert LinkLimits().max_under_way_in_all == 3 * GIB // 4
    assert SizeLimit.of(tmp_path / "memory.max").max_bytes == GIB


def test_a_system_without_sysconf_finds_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    size = ram_bytes.__wrapped__()
    assert size <= psutil.virtual_memory().total
    monkeypatch.delattr("os.sysconf")
    assert ram_bytes() == size


@contextmanager
def few_open_files(spare: int) -> Iterator[None]:
    """Lower the soft limit of this process, so that it can open only so many more files."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    opened = [os.open(os.devnull, os.O_RDONLY) for _ in range(spare)]  # they get the lowest free numbers
    for each in opened:
        os.close(each)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(opened) + 1, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize(
    ("soft", "hard", "raised"), [(256, resource.RLIM_INFINITY, [912]), (256, 400, [400]), (1024, 4096, [])]
)
def test_the_soft_limit_of_open_files_rises_within_the_hard_one(soft, hard, raised, monkeypatch):
    given = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: given.append(limits))
    allow_open_files(128, 3)
    assert given == [(each, hard) for each in raised]


def test_a_hard_limit_that_is_too_low_is_named(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, 256))
    with pytest.raises(ConfigError, match=r"400 open files.*ulimit"):
        allow_open_files(128, 3)
