"""The sweep of docs/tutorials/paper.md, beside the same in release 0.10.0. Its target is for two idle cores."""

import os
import re
import shutil
from pathlib import Path

from tests.benchmarks.against_release.trees import export
from tests.benchmarks.interfaces.rows import ROOT, Finished, Row, python

_RELEASE = "3fae5e85"


def _write_tutorial(folder: Path) -> None:
    page = (ROOT / "docs/tutorials/paper.md").read_text("utf-8")
    mine, course, table = re.findall(r"(?ms)^```(?:python|toml)\n(.*?)^```", page)[:3]
    (folder / "mine.py").write_text(mine, "utf-8")
    (folder / "course.toml").write_text(course, "utf-8")
    (folder / "table.py").write_text(table[: table.index("runs.plot()")], "utf-8")
    export(_RELEASE, folder / "release")


def _table(folder: Path, tree: Path) -> Finished:
    shutil.rmtree(folder / "runs", ignore_errors=True)
    threads = str(len(os.sched_getaffinity(0)))  # as for a user who sets nothing
    return python(folder, "table.py", variables={"PYTHONPATH": str(tree), "OMP_NUM_THREADS": threads})


def _sweep(folder: Path) -> tuple[float, float]:
    baseline = _table(folder, folder / "release")
    ours = _table(folder, ROOT)
    assert len(ours.output.splitlines()) == 3
    assert ours.output == baseline.output, "each method has the same mean and deviation"
    return ours.wall_seconds, baseline.wall_seconds


ROWS = [Row("sweep-tutorial", _sweep, "the same in 0.10.0", 0.6, unit="wall s", prepare=_write_tutorial)]
