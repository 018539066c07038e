"""Commands where the output is not UTF-8, and where Python has no `fcntl` and no SIGUSR2, as on Windows."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.cli.main import main

NAME = "größe ≥ 😀"
WITHOUT_POSIX = """
import asyncio, importlib, signal, subprocess, sys, torch
sys.modules["fcntl"] = None
del signal.SIGUSR2
import p2pfl.system.atomic
p2pfl.system.atomic._IS_WINDOWS = True
from p2pfl.cli.main import COMMANDS, main
for command in COMMANDS.values():
    importlib.import_module("p2pfl." + command.partition(":")[0])
print([int(main(line.split())) for line in sys.argv[1:]])
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"{at * 7 % 13},{'pq'[at % 3 // 2]}\n" for at in range(90))
    Path("t.csv").write_text(f"{NAME},y\n{rows}", "utf-8")
    Path("course.toml").write_text('course.name = "glm"\ntopology.n = 4\ndata = {source = "t.csv", label = "y"}')
    assert main(["simulate", "course.toml", "--run", "r"]) == 0
    return "runs/r"


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["ascii", "cp1252"])
def test_characters_that_the_output_lacks_are_escaped_as_in_json(run: str, encoding: str) -> None:
    command, environment = [sys.executable, "-m", "p2pfl", "report", run], os.environ | {"PYTHONIOENCODING": encoding}
    said = subprocess.run(command, capture_output=True, env=environment, check=True).stdout.decode(encoding)
    assert "größe " * (encoding == "cp1252") + json.dumps(NAME[6 * (encoding == "cp1252") :])[1:-1] in said


@pytest.mark.slow
@pytest.mark.preloaded  # only the libraries: p2pfl itself has to be imported without POSIX
def test_without_posix_runs_are_read_and_other_commands_are_refused(run: str) -> None:
    reading = [f"predict {run} t.csv", f"evaluate {run}", f"export {run}", f"report {run}", f"status {run}", "runs"]
    command = [sys.executable, "-c", WITHOUT_POSIX, *reading, "simulate course.toml", "host"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout.splitlines()[-1]) == [0] * len(reading) + [2, 2]
    assert done.stderr.count("not supported") == 2
