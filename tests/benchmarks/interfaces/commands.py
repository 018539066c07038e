"""The commands that end by themselves, and `load_run`, each on a small and a large input.

The baseline is a new Python that imports only the libraries that the work needs, and reads the same files.
"""

import re
import shlex
import shutil
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.benchmarks.interfaces.predict import write_patients
from tests.benchmarks.interfaces.rows import Row, p2pfl, python

SCRIPT = """
import sys, numpy as np, p2pfl

weights = np.zeros(1000, np.float32)
with p2pfl.Group(run="mean") as group:
    for round in group.rounds(weights, int(sys.argv[-1].removeprefix("--rounds="))):
        weights += (group.index - weights) / 2
        round.average()
        group.average({"loss": float(np.square(weights - 1).mean())}, weight=1)
assert abs(weights[0] - 1) < 0.1
"""
"""Three sites approach the mean of their indices, without torch. The last argument is the number of rounds."""
_READ_RUN = """
import json, pathlib

rows = [json.loads(line) for file in pathlib.Path("runs/network").glob("*.jsonl") for line in file.open()]
"""
_DIGITS = 'course = {{ name = "fedavg", rounds = 2 }}\ntopology = {{ n = {} }}\ndata = {{ source = "digits" }}\n'
BASELINES = {
    "a bare Python": "",
    "importing numpy": "import numpy",
    "importing torch": "import torch",
    "polars reads the table": "import numpy, polars; polars.read_csv('patients.csv')",
    "torch, and polars reads the table": "import torch, polars; polars.read_csv('patients.csv')",
    "reading the run's JSON": _READ_RUN,
    "importing networkx": "import numpy, networkx",
}
_BARE, _NUMPY, _TORCH, _TABLE, _TORCH_AND_TABLE, _RUN, _NETWORKX = BASELINES


@dataclass(frozen=True, slots=True)
class _Size:
    name: str
    rows: int
    nodes: int
    rounds: int


_SMALL, _LARGE = _Size("small", 500, 3, 5), _Size("large", 200_000, 100, 100)


@dataclass(frozen=True, slots=True)
class _Command:
    name: str
    line: str
    """The arguments of p2pfl, or Python code after -c. It may name the fields of the size."""
    expected: str
    """A pattern that its output must have, or else a file that it must write."""
    baseline: str
    targets: tuple[float, ...]
    """For the small input, and for the large one if the size matters."""


_LOAD = "-c \"import p2pfl; print(p2pfl.load_run('{}'))\""
_SHORT = "--course.rounds 2 --topology.n {nodes}"
_COMMANDS = [
    _Command("help", "--help", "usage", _BARE, (4.5,)),
    _Command("key", "key out/network.key", "out/network.key", _BARE, (7,)),
    _Command("id", "id out/identity.key", "[a-z2-7]{52}", _BARE, (7,)),
    _Command("policy", "init --policy out", "out/policy.toml", _BARE, (27,)),
    _Command("sample", "sample out/made.csv --rows {rows}", "out/made.csv", _NUMPY, (1, 5)),
    _Command("topology-list", "topology list", "torus", _NUMPY, (6,)),
    _Command("topology-show", "topology show ring:{nodes}", "gap", _NUMPY, (2.5, 2.5)),
    _Command("init", "init out --data patients.csv --label ill --algorithm glm", "out/course.toml", _TABLE, (3.5, 5)),
    _Command("simulate-glm", "simulate glm.toml --runs out", "x0", _TABLE, (4.5, 28)),
    _Command("simulate-course", f"simulate network.toml --runs out {_SHORT}", "accuracy", _TORCH_AND_TABLE, (2, 2.5)),
    _Command("data-show", "data show network.toml", "x0", _TORCH_AND_TABLE, (2, 2)),
    _Command("check", "check network.toml", "is sound", _TORCH_AND_TABLE, (2, 2)),
    _Command("tune", f"tune digits --over train.lr=0.1,0.2 --trials 2 --runs out {_SHORT}", "lr", _TORCH, (3.5, 3.5)),
    _Command("audit", "audit network.toml --rounds 2 --seconds 1 --to out/a.html", "out/a.html", _TORCH, (2.5, 3.5)),
    _Command("fuzz", "fuzz short.toml --seeds 2", "2", _TORCH, (2.5, 6)),
    _Command("runs", "runs", "network", _RUN, (20, 21)),
    _Command("status", "status runs/network", "{rounds}", _RUN, (17, 17)),
    _Command("status-script", "status runs/script", "{rounds}", _NUMPY, (8, 8)),
    _Command("report", "report runs/network", "accuracy", _RUN, (14, 13)),
    _Command("report-html", "report runs/network --html out/a.html", "out/a.html", _RUN, (15, 15)),
    _Command("report-script", "report runs/script --html out/a.html", "out/a.html", _NUMPY, (7, 7)),
    _Command("report-glm", "report runs/glm", "x0", _NUMPY, (4,)),
    _Command("predict-network", "predict runs/network patients.csv", "predicted", _TORCH_AND_TABLE, (1.5, 2)),
    _Command("evaluate", "evaluate runs/network --data patients.csv", "accuracy", _TORCH_AND_TABLE, (1.5, 1.5)),
    _Command("evaluate-glm", "evaluate runs/glm --data patients.csv", "accuracy", _TABLE, (3, 4)),
    _Command("export", "export runs/network --to out", "out", _TORCH, (6,)),
    _Command("export-glm", "export runs/glm --to out", "out", _NUMPY, (21,)),
    _Command("export-script", "export runs/script --to out", "safetensors", _NUMPY, (6, 6)),
    _Command("load-run", _LOAD.format("runs/network"), "Linear", _TORCH, (2, 2)),
    _Command("load-run-script", _LOAD.format("runs/script"), "tensor", _TORCH, (2, 2)),
]


def _prepare(size: _Size, folder: Path) -> None:
    """Write a table, and store the runs of a regression, a network and a script."""
    write_patients(folder / "patients.csv", size.rows)
    network = ("fedavg", "--course.rounds", size.rounds, "--train.steps", 2)
    for name, algorithm in (("glm", ("glm",)), ("network", network)):
        p2pfl(
            folder, "init", "--data", "patients.csv", "--label", "ill", "--nodes", size.nodes, "--algorithm", *algorithm
        )
        (folder / "course.toml").rename(folder / f"{name}.toml")
        p2pfl(folder, "simulate", f"{name}.toml", "--run", name)
    (folder / "short.toml").write_text(_DIGITS.format(size.nodes))
    (folder / "mean.py").write_text(SCRIPT)
    p2pfl(folder, "simulate", "mean.py", "--nodes", 3, "--run", "script", "--", size.rounds)


def _measure(command: _Command, size: _Size, folder: Path) -> tuple[float, float]:
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "out").mkdir()
    words = shlex.split(command.line.format(rows=size.rows, nodes=size.nodes, rounds=size.rounds))
    baseline = python(folder, "-c", BASELINES[command.baseline])
    ours = python(folder, *words) if words[0] == "-c" else p2pfl(folder, *words)
    if command.expected.startswith("out/"):
        assert (folder / command.expected).stat().st_size
    else:
        assert re.search(command.expected.replace("{rounds}", str(size.rounds)), ours.output), ours.output
    return ours.cpu_seconds, baseline.cpu_seconds


def _rows(place: int, size: _Size) -> list[Row]:
    prepare = partial(_prepare, size)
    return [
        Row(f"{each.name}-{size.name}", partial(_measure, each, size), each.baseline, target, prepare=prepare)
        for each in _COMMANDS
        for target in each.targets[place : place + 1]
    ]


ROWS = [*_rows(0, _SMALL), *_rows(1, _LARGE)]
