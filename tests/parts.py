"""A plugin for pytest that divides the tests into a quick and a slow part. CI runs one after the other.

`make test-core` takes a sample of the quick part.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import pytest

_SLOW_FILE = re.compile(r"^pytestmark = (\[[^\]]*)?pytest\.mark\.slow\b", re.MULTILINE)
_SKIPPED = "p2pfl/skipped"  # in pytest's cache: the files and functions that the last quick part has skipped

_PER_FILE_OF_GROUPS = 2


def is_slow_file(path: Path) -> bool:
    """Whether all tests of a file are marked as slow. It is not imported, since its packages may be missing."""
    return path.match("test_*.py") and _SLOW_FILE.search(path.read_text("utf-8")) is not None


def function_of(node_id: str) -> str:
    """The id of a test without its parameters, and without the group that xdist adds."""
    return re.split(r"[\[@]", node_id)[0]


def never_in_ci(items: Iterable[pytest.Item]) -> list[str]:
    """The test functions that have only `full` cases."""
    is_full: dict[str, bool] = {}
    for item in items:
        function = function_of(item.nodeid)
        is_full[function] = is_full.get(function, True) and item.get_closest_marker("full") is not None
    return [function for function in is_full if is_full[function]]


class WithoutSlow:
    """Leaves out the slow tests."""

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return is_slow_file(collection_path) or None

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


class Core(WithoutSlow):
    """Keeps the first quick case of each test function.

    Tests in `tests/group` run whole groups, and cost ten times as much, so only the first few of each file stay there.
    """

    @pytest.hookimpl(trylast=True)  # after `-m` has removed the full cases
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        super().pytest_collection_modifyitems(items)
        first_cases: dict[str, pytest.Item] = {}
        per_file: Counter[Path] = Counter()
        for item in items:
            function = function_of(item.nodeid)
            has_room = item.path.parent.name != "group" or per_file[item.path] < _PER_FILE_OF_GROUPS
            if has_room and function not in first_cases:
                first_cases[function] = item
                per_file[item.path] += 1
        items[:] = first_cases.values()


class Quick(WithoutSlow):
    """Also notes the tests that are skipped, as for want of a package."""

    def __init__(self) -> None:
        self._skipped: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped:
            self._skipped.add(function_of(report.nodeid))

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not hasattr(session.config, "workerinput"):  # a worker of xdist has seen only its own tests
            session.config.cache.set(_SKIPPED, sorted(self._skipped))


class Slow:
    """Keeps the slow tests, and those that the quick part has skipped."""

    @pytest.hookimpl(tryfirst=True)  # before `-m` removes the full cases
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if functions := never_in_ci(items):
            raise pytest.UsageError(f"only `full` cases, which CI never runs: {', '.join(functions)}; use `slow`")
        skipped = set(config.cache.get(_SKIPPED, []))
        items[:] = [
            item
            for item in items
            if item.get_closest_marker("slow") or skipped & {function_of(item.nodeid), item.nodeid.partition("::")[0]}
        ]


PARTS = {"core": Core, "quick": Quick, "slow": Slow}
