"""The cost of a question to standing sites: ten masked `glm` on 2,000 rows at each of three, with an analyst.

python -m tests.benchmarks.standing_sites
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.app.studies.kit import Processes, usual_frames


def main() -> None:
    with tempfile.TemporaryDirectory() as home, Processes(Path(home), usual_frames(2000)) as sites:
        processes, anna = [psutil.Process(each.pid) for each in sites.running.values()], sites["anna"]

        def used() -> float:
            return sum(sum(each.cpu_times()[:2]) for each in processes)

        for number in range(10):
            course = {"name": "glm", "formula": "ill ~ age * sex + log(kg)"}
            tables = {"course": course, "data": {"where": f"age >= {20 + 3 * number}"}}
            before, began = used(), time.monotonic()
            anna.result(anna.wait(anna.submit(tables, "heart"), 60).id)
            seconds = time.monotonic() - began
            time.sleep(0.2)  # until all have stored the result
            sys.stdout.write(f"question {number + 1}: {used() - before:.2f} CPU seconds in all, {seconds:.2f} s\n")
        sys.stdout.write(f"largest service: {max(each.memory_info().rss for each in processes) / 1e6:.0f} MB\n")


if __name__ == "__main__":
    main()
