"""The recorded times of slow tests, and the cases that CI chooses by them.

times.json has the seconds of each case of the functions from which CI must choose. A function or a case that it lacks
is cheap or new, and CI runs it. `null` stands for a case whose time is unknown, which CI leaves out.
"""

import json
import math
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

FILE = "tests/times.json"
TOO_LONG = "tests/too_long.txt"
SECONDS = 0.5
"""CI runs the cheapest case of a function, and further ones while they all take no longer than this."""
SECONDS_PER_CASE = 0.1
"""The allowance of a large table instead, of which a single case would show little."""
_GATE = "tests/script/course_backend/gate/"
WHOLE = (
    "tests/releases/",
    f"{_GATE}test_leaks.py",
    f"{_GATE}test_updates.py",
    f"{_GATE}test_table.py::test_a_mistaken_script_stops_before_its_value_leaves",
)
"""CI runs every case of these: the promises to users of earlier releases, and the tables of stops and leaks."""

type Times = dict[str, dict[str, float | None]]


def function_of(node_id: str) -> str:
    """The id of a test without its parameters, and without the group that xdist adds."""
    return re.split(r"[\[@]", node_id)[0]


def case_of(node_id: str) -> str:
    """The parameters in the id of a test; empty if it has none."""
    return node_id.partition("[")[2].rpartition("]")[0]


def read_times(root: Path) -> Times:
    file = root / FILE
    return json.loads(file.read_text("utf-8")) if file.exists() else {}


def write_times(root: Path, times: Times) -> None:
    """Each function gets one line, so that a diff shows which have changed."""
    lines = (f"{json.dumps(function)}: {json.dumps(times[function])}" for function in sorted(times))
    (root / FILE).write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


def too_long(root: Path) -> set[str]:
    """The functions of which even the cheapest case does not fit into CI yet."""
    file = root / TOO_LONG
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return {line for line in lines if line and not line.startswith("#")}


def is_whole(item: pytest.Item) -> bool:
    return item.nodeid.startswith(WHOLE) or item.get_closest_marker("compatibility") is not None


def left_out(cases: Collection[str], times: Mapping[str, float | None]) -> set[str]:
    """The cases of one function that CI does not run."""
    seconds = {case: math.inf if times[case] is None else times[case] for case in cases if case in times}
    cheapest_first = sorted(seconds, key=seconds.get)
    allowance = max(SECONDS, SECONDS_PER_CASE * len(seconds))
    total = 0.0
    for number, case in enumerate(cheapest_first):
        total += seconds[case]
        if number and total > allowance:
            return set(cheapest_first[number:])
    return set()


def needs_record(function: str, times: Mapping[str, float | None]) -> bool:
    return not function.startswith(WHOLE) and bool(left_out(times, times))


class Recorder:
    """Replaces the times of the functions that have run, and drops those of functions that are gone.

    A case that was skipped or has failed gets no time, since it would pass for the cheapest.
    """

    def __init__(self) -> None:
        self._seconds: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
        self._not_passed: set[tuple[str, str]] = set()

    def pytest_configure(self, config: pytest.Config) -> None:
        if config.getoption("keyword") or config.getoption("--part") != "slow":
            raise pytest.UsageError("times are recorded for whole functions; use `make test-times`, without -k")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function, case = function_of(report.nodeid), case_of(report.nodeid)
        self._seconds[function][case] += report.duration
        if not report.passed:
            self._not_passed.add((function, case))

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        # A worker of xdist has seen only its own tests, and an interrupted run only some cases of a function.
        if hasattr(session.config, "workerinput") or session.shouldfail or exitstatus > pytest.ExitCode.TESTS_FAILED:
            return
        root = session.config.rootpath
        times = read_times(root)
        for function, cases in self._seconds.items():
            passed = {case: round(each, 2) for case, each in cases.items() if (function, case) not in self._not_passed}
            if passed:  # This host may lack what the whole function needs.
                times[function] = passed
        kept = (function for function in times if exists(root, function) and needs_record(function, times[function]))
        write_times(root, {function: times[function] for function in kept})


def exists(root: Path, function: str) -> bool:
    file, *_, name = function.split("::")
    return (root / file).exists() and name in (root / file).read_text("utf-8")
