"""The cost of a question to standing sites, with 2,000 rows at each of three and an analyst.

python -m tests.benchmarks.standing_sites
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import polars as pl
import psutil

from tests.studies.kit import Processes, usual_frames

ROWS, WIDTH = 2000, 300
GLM = {"course": {"name": "glm", "formula": "ill ~ age * sex + log(kg)"}}
COX = {"course": {"name": "cox", "formula": "Surv(days, ill) ~ age + sex + x1"}}
STATISTICS = {"course": {"name": "statistics"}, "data": {"use": ["age", "kg", "sex", "x2"]}}


def wide_frames():
    rng, frames = np.random.default_rng(0), usual_frames(ROWS)
    for name, frame in frames.items():
        if frame is not None:
            more = {f"x{at}": rng.normal(size=ROWS).round(3) for at in range(WIDTH - 5)}
            frames[name] = frame.hstack(pl.DataFrame({"days": rng.integers(1, 900, ROWS), **more}))
    return frames


def costs(frames, courses):
    """The CPU seconds of all services for each course. Each has other rows, so that no answer is a stored one."""
    with tempfile.TemporaryDirectory() as home, Processes(Path(home), frames) as sites:
        processes, anna = [psutil.Process(each.pid) for each in sites.running.values()], sites["anna"]

        def used() -> float:
            return sum(sum(each.cpu_times()[:2]) for each in processes)

        for number, course in enumerate(courses):
            tables = {**course, "data": {**course.get("data", {}), "where": f"age >= {20 + 3 * number}"}}
            before, job = used(), anna.submit(tables, "heart")
            while not (view := anna.wait(job, 1)).is_final:
                for name in (name for name, why in view.waits_for.items() if "approval" in why):
                    sites[name].approve(job)
            anna.result(job)
            time.sleep(0.2)  # until all have stored the result
            yield used() - before


if __name__ == "__main__":
    cases = {
        "4 columns, glm": (usual_frames(ROWS), [GLM] * 9),
        f"{WIDTH} columns, glm": (wide_frames(), [GLM] * 9),
        f"{WIDTH} columns, glm, statistics and cox in turn": (wide_frames(), [GLM, STATISTICS, COX] * 3),
    }
    for name, case in cases.items():
        seconds = list(costs(*case))
        each = " ".join(f"{cpu:.2f}" for cpu in seconds)
        sys.stdout.write(f"{name}: median {statistics.median(seconds):.2f} CPU seconds ({each})\n")
