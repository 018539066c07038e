"""Methods on tables run where torch cannot be imported, and a program that asks for a tensor still gets one."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.config import course_text
from p2pfl.learn.params import model_hash
from tests.preloaded import forking

pytestmark = pytest.mark.slow
NO_TORCH = "import sys; sys.modules['torch'] = None\n"
COMMAND = f"{NO_TORCH}from p2pfl.cli.main import run; run()"
SURVIVAL = {"data": {"time": "days"}}
METHODS: dict[str, dict[str, Any]] = {
    "boost": {"course": {"rounds": 3}},
    "forest": {"course": {"rounds": 3}},
    "glm": {},
    "cox": SURVIVAL,
    "kaplan-meier": SURVIVAL,
    "kmeans": {"data": {"label": ""}},
    "statistics": {"data": {"label": ""}},
}
NOISE = {
    "privacy": {"mode": "ddp", "unit": "example", "epsilon": 8.0, "deterministic_noise": True},
    "data": {
        "ranges": {"age": [0, 100], "days": [0, 400]},
        "categories": {"ward": ["a", "b", "c"]},
        "labels": ["0", "1"],
    },
}


def course(folder: Path, name: str, *changes: dict[str, Any]) -> dict[str, Any]:
    """A course on a table in `folder`, with three sites."""
    rng = np.random.default_rng(0)
    age = rng.integers(20, 90, 600)
    rows = zip(age, rng.integers(1, 400, 600), rng.choice([*"abc"], 600), rng.random(600) < age / 100, strict=True)
    (folder / "table.csv").write_text("age,days,ward,ill\n" + "".join(f"{a},{d},{w},{i:d}\n" for a, d, w, i in rows))
    tables: dict[str, Any] = {
        "course": {"name": name},
        "topology": {"n": 4},
        "data": {"source": str(folder / "table.csv"), "label": "ill"},
    }
    for change in (METHODS[name], *changes):
        tables |= {table: tables.get(table, {}) | settings for table, settings in change.items()}
    return tables


def environment(folder: Path) -> dict[str, str]:
    return {**os.environ, "XDG_DATA_HOME": str(folder)}


def python(folder: Path, program: str, *arguments: str) -> str:
    """The output of a program that runs in `folder`."""
    line = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(line, cwd=folder, env=environment(folder), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


IN_EACH_FOLDER = f"""{NO_TORCH}
import contextlib, traceback
from p2pfl.cli.main import main

for line in sys.stdin:
    with contextlib.chdir(line.rstrip()), open("said.txt", "w") as said:
        with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            try:
                code = int(main(sys.argv[1:]))
            except Exception:
                code = 1
                traceback.print_exc()
    print(code, flush=True)
"""


@pytest.fixture(scope="module")
def simulate_in(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Path], None]]:
    """Runs `p2pfl simulate` in a folder. One Python without torch does so for all cases."""
    words = ["simulate", "course.toml", "--run", "one", "--compare-alone", "always", "--verbose"]
    line, own = [sys.executable, "-c", IN_EACH_FOLDER, *words], environment(tmp_path_factory.mktemp("home"))
    with subprocess.Popen(line, env=own, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def simulate(folder: Path) -> None:
            print(folder, file=process.stdin, flush=True)
            assert process.stdout.readline() == "0\n", (folder / "said.txt").read_text()

        yield simulate
        process.kill()


@pytest.mark.parametrize(
    ("name", "change"),
    [
        *((name, {}) for name in METHODS),
        ("glm", NOISE),
        ("boost", NOISE),
        ("glm", {"topology": {"family": "full", "n": 3}, "course": {"privacy": "plain"}}),
        ("boost", {"partition": {"scheme": "dirichlet", "alpha": 5.0}}),
    ],
)
def test_the_command_simulates_each_method(
    tmp_path: Path, simulate_in: Callable[[Path], None], name: str, change: dict[str, Any]
) -> None:
    (tmp_path / "course.toml").write_text(course_text(p2pfl.from_mapping(course(tmp_path, name, change))))
    simulate_in(tmp_path)
    report = json.loads((tmp_path / "runs/one/report.json").read_text())
    assert report["ended"] == "all sums are done" and ("privacy" in report) == (change is NOISE)
    assert "verdict" in report or name in ("kaplan-meier", "kmeans", "statistics")


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("glm", {"topology": {"family": "full"}, "course": {"rejoin_seconds": 2.0}}),
        ("boost", NOISE | {"privacy": {"mode": "ddp", "unit": "example", "epsilon": 8.0}}),
    ],
    ids=["among peers", "with noise"],
)
def test_hosts_reach_one_result(tmp_path: Path, name: str, change: dict[str, Any]) -> None:
    sites = {"topology": {"n": 3}, "partition": {"scheme": "own"}, "course": {"server_trains": name == "boost"}}
    (tmp_path / "course.toml").write_text(course_text(p2pfl.from_mapping(course(tmp_path, name, sites, change))))
    with ExitStack() as running:

        def start(folder: str, *words: str) -> subprocess.Popen[str]:
            (home := tmp_path / folder).mkdir()
            line, own = [sys.executable, "-c", COMMAND, *words], environment(home)
            pipes: dict[str, Any] = {
                "stdin": subprocess.DEVNULL,
                "stdout": subprocess.PIPE,
                "stderr": subprocess.STDOUT,
            }
            process = running.enter_context(subprocess.Popen(line, cwd=home, env=own, text=True, **pipes))
            running.callback(process.kill)
            return process

        budget = ("--example-epsilon-max", "8") * (name == "boost")
        hub = start("hub", "host", "../course.toml", "--listen", "127.0.0.1:0", *budget)
        assert hub.stdout is not None
        assert any(line.startswith("seat 0") for line in hub.stdout)
        invitation = max(python(tmp_path / "hub", COMMAND, "invite").split(), key=len)
        joining = ("join", invitation, "--data", "../table.csv", *budget)
        for node in [start("a", *joining), start("b", *joining), hub]:
            said, _ = node.communicate()
            assert node.returncode == 0, said
    reports = [json.loads(path.read_text()) for path in tmp_path.glob("*/runs/*/report.json")]
    assert len(reports) == 3 and len({report["result_hash"] for report in reports}) == 1
    assert all("verdict" in report and ("privacy" in report) == (name == "boost") for report in reports)


EVERY_COMMAND = """
import sys

def block(event, arguments):  # scipy, which XGBoost loads, fails if sys.modules has None for torch
    assert event != "import" or arguments[0].partition(".")[0] != "torch", "torch is imported"

sys.addaudithook(block)
import pathlib, pandas, p2pfl
from p2pfl.cli import view
from p2pfl.cli.main import main

for line in (
    "init written.toml --data table.csv --label ill --algorithm glm",
    "check course.toml",
    "data show course.toml",
    "simulate course.toml --run one --folds 2",
    "report runs/one",
    "report runs/one --html report.html",
    "runs",
    "status runs/one",
    "predict runs/one table.csv --to predicted.csv",
    "evaluate runs/one",
    "evaluate runs/one --data table.csv --metrics f1",
    "export runs/one",
    "audit course.toml --to audit.html",
):
    assert main(line.split()) == 0, line
assert main("tune course.toml --over course.depth=1,2".split()) == 2  # it has no metric to tune
assert view.answer_about({"one": pathlib.Path("runs/one")}, ["one"]).status.result
assert str(p2pfl.study(data=[pandas.read_csv("table.csv")] * 3).table_one(by="ward"))
"""


def test_no_command_on_a_run_on_tables_loads_torch(tmp_path: Path) -> None:
    """Those of hosts are tested above, and those of standing sites in tests/studies/service/test_serve.py."""
    tables = course(tmp_path, "boost", {"course": {"rounds": 2, "depth": 2}})
    (tmp_path / "course.toml").write_text(course_text(p2pfl.from_mapping(tables)))
    python(tmp_path, EVERY_COMMAND)


def test_a_site_that_trains_loads_torch_beside_its_event_loop(tmp_path: Path) -> None:
    """On the loop, the import would keep it silent for seconds, and the hub would give it up."""
    run = "from p2pfl.cli.main import run; run()"
    watch = (
        "import sys, threading\n"
        "where = lambda: 'loop' if threading.current_thread() is threading.main_thread() else 'thread'\n"
        "sys.addaudithook(lambda what, args: what == 'import' and args[0] == 'torch' and print('torch in', where()))\n"
    )
    for name in ("hub", "site"):
        (tmp_path / name).mkdir()
    words = ["node", "--course", "digits", "--topology.n", "2", "--course.rounds", "1", "--listen", "127.0.0.1:0"]
    line, own = [sys.executable, "-c", run, *words, "--unmasked"], environment(tmp_path / "hub")
    with forking():  # only the site has to load torch itself
        hub = subprocess.Popen(line, cwd=tmp_path / "hub", env=own, stdout=subprocess.PIPE, text=True)
    with hub:
        try:
            address = next(found[0] for said in hub.stdout if (found := re.search(r"127\.0\.0\.1:[1-9]\d*", said)))
            said = python(tmp_path / "site", watch + run, "node", "--peers", address, "--unmasked")
        finally:
            hub.kill()
    assert re.findall(r"torch in (\w+)", said) == ["thread"]


def test_a_program_gets_the_same_result_as_with_torch(tmp_path: Path) -> None:
    tables = course(tmp_path, "boost")
    result = python(tmp_path, f"{NO_TORCH}import p2pfl; print(p2pfl.simulate({tables!r}).result)")
    assert result.strip() == p2pfl.simulate(tables).result


@pytest.mark.smoke
def test_a_program_that_asks_gets_the_empty_data_model_and_learner(tmp_path: Path) -> None:
    setup = p2pfl.prepare(p2pfl.from_mapping(course(tmp_path, "glm") | {"seed": 7}))
    assert (setup.dataset.name, setup.dataset.x.shape, len(setup.dataset.train)) == ("no examples", (0, 0), 0)
    assert setup.model is setup.model and setup.model.layout.numel == 0
    learner = setup.context(1, Inline()).learner
    assert (learner.seat, learner.seed, learner.model, learner.shard) == (1, 7, setup.model, None)
    assert model_hash(p2pfl.simulate(setup).params) == model_hash(torch.empty(0))


def test_torch_gets_one_thread_if_it_is_loaded_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    program = (
        "import sys; from p2pfl.learn.arithmetic import make_reproducible; make_reproducible()\n"
        "print('torch' in sys.modules); import torch; print(torch.get_num_threads())"
    )
    assert python(tmp_path, program).split() == ["False", "1"]


@pytest.mark.parametrize("module", ["cli.studies", "studies.runners.script_child"])
def test_a_sites_commands_and_a_scripts_job_load_nothing_for_tables_and_courses(tmp_path: Path, module: str) -> None:
    loaded = python(tmp_path, f"import sys, p2pfl.{module}; print(*sys.modules)").split()
    assert f"p2pfl.{module}" in loaded
    assert not {"polars", "torch", "p2pfl.studies.consent.review"} & set(loaded)
