"""The cost of a question to standing sites: ten masked `glm` on 2,000 rows at each of three, with an analyst.

python -m tests.benchmarks.standing_sites
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.studies.kit import Processes, usual_frames


def costs(times):
    """The CPU seconds of all services and the seconds of waiting, for each question."""
    with tempfile.TemporaryDirectory() as home, Processes(Path(home), usual_frames(2000)) as sites:
        processes, anna = [psutil.Process(each.pid) for each in sites.running.values()], sites["anna"]

        def used() -> float:
            return sum(sum(each.cpu_times()[:2]) for each in processes)

        for number in range(times):
            course = {"name": "glm", "formula": "ill ~ age * sex + log(kg)"}
            tables = {"course": course, "data": {"where": f"age >= {20 + 3 * number}"}}
            before, began = used(), time.monotonic()
            anna.result(anna.wait(anna.submit(tables, "heart"), 60).id)
            seconds = time.monotonic() - began
            time.sleep(0.2)  # until all have stored the result
            yield used() - before, seconds


if __name__ == "__main__":
    for cpu, seconds in costs(10):
        sys.stdout.write(f"{cpu:.2f} CPU seconds in all, {seconds:.2f} s\n")
