"""Plugins for pytest that divide the tests into a quick and a slow part.

The quick part has the tests without a mark, and the first case of each test that is marked `smoke`. CI runs it,
and then the chosen cases of the slow part, at least one of each function outside of too_long.txt; see times.py.
"""

import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.times import case_of, function_of, is_whole, left_out, read_times, too_long

QUICK_SECONDS = 0.1
"""The time that a test function without a mark may take. The quick part has thousands of them."""
_NAMED_SECONDS = 30 * QUICK_SECONDS  # leaves room for many cases, a slow machine, and the first import of a library
_SLOW_FILE = re.compile(r"^pytestmark = (\[[^\]]*)?pytest\.mark\.slow\b", re.MULTILINE)
_SKIPPED = "p2pfl/skipped"  # in pytest's cache: the files and functions that the last quick part has skipped


def has_only_slow_tests(path: Path) -> bool:
    """Read from the file's text. An import costs time, and the file's packages may be missing."""
    text = path.read_text("utf-8") if path.match("test_*.py") else ""
    return _SLOW_FILE.search(text) is not None and "pytest.mark.smoke" not in text


def missing_in_ci(items: Iterable[pytest.Item]) -> list[str]:
    """The test functions whose marks leave no case to CI, although they need no download and no hours."""
    is_missing: dict[str, bool] = {}
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        is_hidden = bool(marks & {"full", "skip"}) and not marks & {"download", "soak"}
        function = function_of(item.nodeid)
        is_missing[function] = is_missing.get(function, True) and is_hidden
    return [function for function in is_missing if is_missing[function]]


def not_chosen(items: Iterable[pytest.Item], root: Path) -> set[pytest.Item]:
    """The slow cases that CI leaves to `make test-rest`."""
    times = read_times(root)
    functions: dict[str, dict[str, pytest.Item]] = defaultdict(dict)
    for item in items:
        # A case that `-m` removes, or that never runs, must not pass for the cheapest.
        if not (is_whole(item) or any(map(item.get_closest_marker, ("full", "download", "soak", "skip")))):
            functions[function_of(item.nodeid)][case_of(item.nodeid)] = item
    listed = too_long(root)
    rest = set()
    for function, cases in functions.items():
        names = cases if function in listed else left_out(cases, times.get(function, {}))
        rest.update(cases[name] for name in names)
    return rest


def quick_among(items: Iterable[pytest.Item]) -> set[pytest.Item]:
    unmarked = set()
    first_cases: dict[str, pytest.Item] = {}
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if "smoke" in marks and "full" not in marks:
            first_cases.setdefault(function_of(item.nodeid), item)
        elif not marks & {"smoke", "slow"}:
            unmarked.add(item)
    return {*unmarked, *first_cases.values()}


class Quick:
    """Keeps the quick tests. It notes those that are skipped, as for want of a package, and names the lengthy ones."""

    def __init__(self) -> None:
        self._skipped: set[str] = set()
        self._seconds: Counter[str] = Counter()

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return has_only_slow_tests(collection_path) or None

    @pytest.hookimpl(tryfirst=True)  # before `-k` changes which case is the first
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        quick = quick_among(items)
        items[:] = [item for item in items if item in quick]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self._skipped.add(report.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function = function_of(report.nodeid)
        if report.skipped:
            self._skipped.add(function)
        if "smoke" not in report.keywords:
            self._seconds[function] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not hasattr(session.config, "workerinput"):  # a worker of xdist has seen only its own tests
            session.config.cache.set(_SKIPPED, sorted(self._skipped))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        lengthy = [(function, seconds) for function, seconds in self._seconds.most_common() if seconds > _NAMED_SECONDS]
        if lengthy:
            terminalreporter.section(f"a quick test may take {QUICK_SECONDS} s; make these cheaper, or mark them slow")
        for function, seconds in lengthy:
            terminalreporter.write_line(f"{seconds:5.1f} s  {function}")


class Slow:
    """Keeps the tests that the quick part has left out or skipped."""

    @pytest.hookimpl(tryfirst=True)  # before `-m` removes the full cases
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if functions := missing_in_ci(items):
            raise pytest.UsageError(f"CI has no case of {', '.join(functions)}; take `full` or `skip` off one")
        skipped = set(config.cache.get(_SKIPPED, []))
        quick = quick_among(items)
        items[:] = [
            item
            for item in items
            if item not in quick or skipped & {function_of(item.nodeid), item.nodeid.partition("::")[0]}
        ]


class Chosen(Slow):
    """Keeps the slow cases that CI runs."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        super().pytest_collection_modifyitems(config, items)
        rest = not_chosen(items, config.rootpath)
        items[:] = [item for item in items if item not in rest]


class Rest(Slow):
    """Keeps the other slow cases."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        super().pytest_collection_modifyitems(config, items)
        rest = not_chosen(items, config.rootpath)
        items[:] = [item for item in items if item in rest]


class Share:
    """Keeps one of several shares of the files. A file's share follows from its name, so new files move no other."""

    def __init__(self, share: str) -> None:
        found = re.fullmatch(r"(\d+)/(\d+)", share)
        if found is None or not 1 <= int(found[1]) <= int(found[2]):
            raise pytest.UsageError(f"the share is {share!r}; write 2/3 for the second of three")
        self._number = int(found[1])
        self._count = int(found[2])

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        is_own = zlib.crc32(collection_path.name.encode()) % self._count + 1 == self._number
        return True if collection_path.match("test_*.py") and not is_own else None


PARTS = {"quick": Quick, "chosen": Chosen, "rest": Rest, "slow": Slow}
