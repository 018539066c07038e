"""Plugins for pytest that keep CI within its time: a deadline, and an order that changes which tests miss it."""

from __future__ import annotations

from hashlib import sha256
from time import time

import pytest

SOCKETS = "sockets"
"""The group of the tests with real sockets. One worker runs them all, and needs most of the run for that."""

_UNREACHED = ("unreached", True)  # among the properties of a report, which xdist sends on from its workers


def checks_compatibility(item: pytest.Item) -> bool:
    """Whether a test lies in `tests/releases`, or has the mark of those that use a release's data or code elsewhere."""
    return item.path.parent.name == "releases" or item.get_closest_marker("compatibility") is not None


class Deadline:
    """Skips the tests that have not started by a given time, and counts them. It spares the checks of compatibility."""

    def __init__(self, unix_time: float) -> None:
        self._unix_time = unix_time
        self._tests = 0
        self._unreached = 0

    @pytest.hookimpl(tryfirst=True)  # before the fixtures are set up
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if time() >= self._unix_time and not checks_compatibility(item):
            item.user_properties.append(_UNREACHED)
            pytest.skip("not reached before the deadline")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when != "setup":
            return
        self._tests += 1
        if _UNREACHED in report.user_properties:
            self._unreached += 1

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        line = f"{self._unreached} of {self._tests} tests were not reached before the deadline"
        if self._unreached:
            line += ", and count as skipped; `make test-slow` runs them all"
        terminalreporter.write_line(line)


class Shuffle:
    """Orders the groups of xdist, and the files in each group, by a seed. The tests of a file keep their order.

    Files with checks of compatibility come first, also within the group with the real sockets.
    """

    def __init__(self, seed: str) -> None:
        self._seed = seed

    def pytest_configure(self, config: pytest.Config) -> None:
        config.option.loadscopereorder = False  # or xdist would sort the groups again, by their size

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line(f"the tests ran in the order of --shuffle={self._seed}")

    @pytest.hookimpl(trylast=True)  # after the tests have got their groups
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        first = {item.path for item in items if checks_compatibility(item)}
        items.sort(key=lambda item: (item.path not in first, self._place(item)))

    def _place(self, item: pytest.Item) -> tuple[bool, bytes, bytes]:
        groups = sorted({mark.args[0] for mark in item.iter_markers("xdist_group")})
        can_start_late = SOCKETS not in groups
        file = item.nodeid.partition("::")[0]
        return can_start_late, self._rank(" ".join(groups)), self._rank(file)

    def _rank(self, name: str) -> bytes:
        """Equal in all workers, unlike `hash`."""
        return sha256(f"{self._seed} {name}".encode()).digest()
