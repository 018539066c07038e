"""Standing sites as real processes: their start, their commands, a study's question, and a script's job.

The cost is the CPU time of the command and of all four services, with the children that they start.
"""

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from tests.benchmarks.interfaces.commands import SCRIPT
from tests.benchmarks.interfaces.rows import Row, p2pfl, python

if TYPE_CHECKING:
    from tests.studies.kit import Processes

_SITES = ("east", "north", "south")  # the first is the founder
_OFFER = """
[scripts.mean]
path = "mean.py"
approved_for = ["anna"]
[scripts.mean.arguments]
"--rounds" = { least = 1, most = 1000 }
"""
_STUDY = "import p2pfl; study = p2pfl.study('heart', purpose='speed')"
_POOLED_FIT = """
import numpy as np, polars as pl

table = pl.read_csv("*/heart.csv").filter(pl.col("age") >= {})
x = np.column_stack([np.ones(len(table)), table["age"], table["kg"], table["sex"] == "m"])
y, estimates = table["ill"].to_numpy(), np.zeros(4)
for _ in range(6):
    chances = 1 / (1 + np.exp(-x @ estimates))
    estimates += np.linalg.solve(x.T * (chances * (1 - chances)) @ x, x.T @ (y - chances))
print(*estimates)
"""
_SERVER_ALONE = "import aiohttp.web, numpy, polars; polars.read_csv('heart.csv')"


@dataclass
class _Federation:
    """Three sites and an analyst. Each site has a table and a script, and has approved a study."""

    rows: int
    rounds: int
    sites: Processes = field(init=False)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    @contextmanager
    def running(self, folder: Path) -> Iterator[None]:
        from tests.studies.kit import Processes, usual_frames

        with Processes(folder, usual_frames(self.rows)) as self.sites:
            for name in _SITES:
                (folder / name / "mean.py").write_text(SCRIPT)
                with (folder / name / "site.toml").open("a") as file:
                    file.write(_OFFER)
                self._restart(name)
            python(folder / "anna", "-c", _STUDY)
            for name in _SITES:
                self.sites.until(self.sites[name].jobs)
                self.sites[name].approve(self.sites[name].jobs()[0].id)
            yield

    def serve(self, folder: Path) -> tuple[float, float]:
        self._restart("south")
        return self._seconds("south"), python(folder / "south", "-c", _SERVER_ALONE).cpu_seconds

    def question(self, folder: Path) -> tuple[float, float]:
        age = 20 + next(self.numbers)  # other rows each time, so that no answer is a stored one
        fit = f"study.where('age >= {age}').glm('ill ~ age + kg + sex')"
        before = self._seconds(*self.sites)
        asked = python(folder / "anna", "-c", f"{_STUDY}; print(*{fit}.table['estimate'])")
        seconds = asked.cpu_seconds + self._seconds(*self.sites) - before
        pooled = python(folder, "-c", _POOLED_FIT.format(age))
        estimates = zip(asked.output.split()[-4:], pooled.output.split(), strict=True)
        assert all(abs(float(ours) - float(plain)) < 1e-5 for ours, plain in estimates), (asked.output, pooled.output)
        return seconds, pooled.cpu_seconds

    def job(self, folder: Path) -> tuple[float, float]:
        before = self._seconds(*self.sites)
        job = p2pfl(folder / "anna", "submit", "--script", "mean", "--", "--rounds", self.rounds)
        seconds = job.cpu_seconds + self._seconds(*self.sites) - before
        assert list(folder.glob("anna/runs/*/model.safetensors")), job.output
        (launched := folder / f"launch-{next(self.numbers)}").mkdir()
        plain = p2pfl(launched, "launch", 3, folder / "east/mean.py", "--", self.rounds)
        return seconds, plain.cpu_seconds

    def command(self, line: str, expected: str) -> Callable[[Path], tuple[float, float]]:
        """The measure of a command at the founder, beside a bare Python. Each `{}` stands for a new number."""

        def measure(folder: Path) -> tuple[float, float]:
            before = self._seconds("east")
            done = p2pfl(folder / "east", *line.format(next(self.numbers)).split())
            assert re.search(expected, done.output), done.output
            return done.cpu_seconds + self._seconds("east") - before, python(folder, "-c", "").cpu_seconds

        return measure

    def remove(self, folder: Path) -> tuple[float, float]:
        figures = self.command("remove south", "south")(folder)
        p2pfl(folder / "east", "remove", "south", "--undo")
        return figures

    def _restart(self, name: str) -> None:
        sites = self.sites
        sites.kill(name)
        sites.start(name)
        sites.until(lambda: all(view.is_online for each in sites.values() for view in each.sites()))

    def _seconds(self, *names: str) -> float:
        services = [psutil.Process(self.sites.running[name].pid) for name in names]
        return sum(sum(each.cpu_times()[:4]) for service in services for each in (service, *service.children(True)))


def _rows(size: str, sites: _Federation, targets: dict[str, float]) -> list[Row]:
    measures = {
        "serve": (sites.serve, "importing aiohttp, and polars reads the table"),
        "question": (sites.question, "a plain fit to the pooled tables"),
        "submit": (sites.job, "`launch` of the same script"),
        "sites": (sites.command("sites", "east"), "a bare Python"),
        "jobs": (sites.command("jobs", "speed|study"), "a bare Python"),
        "publish": (sites.command("publish heart", "heart"), "a bare Python"),
        "invite": (sites.command("invite --name site-{}", "p2pfl"), "a bare Python"),
        "invite-list": (sites.command("invite --list", "south"), "a bare Python"),
        "remove": (sites.remove, "a bare Python"),
    }
    return [Row(f"{name}-{size}", *measures[name], target, prepare=sites.running) for name, target in targets.items()]


_SMALL = {"serve": 3.5, "question": 5, "submit": 2, "sites": 20, "jobs": 20, "publish": 20}
_OF_MEMBERS = {"invite": 17, "invite-list": 19, "remove": 17}  # the size of the data does not matter
_LARGE = {"serve": 3.5, "question": 11, "submit": 2, "publish": 20}
ROWS = [*_rows("small", _Federation(300, 5), _SMALL | _OF_MEMBERS), *_rows("large", _Federation(100_000, 30), _LARGE)]
