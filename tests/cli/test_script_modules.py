"""The commands for a script take a module after -m, as Python does."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.terminal.script_file import module_files
from tests.end_to_end.process import free_port

TRAIN = """
import sys
import numpy as np
import p2pfl
from .steps import STEP

assert __name__ == "__main__" and sys.argv[0].endswith("train.py")
with p2pfl.Group(run="first") as group:
    for round in group.rounds(w := np.zeros(1), 1):
        w += STEP * group.index
        round.average()
print("model", w.item(), *sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def package(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    Path("tagger/plain").mkdir(parents=True)
    for name, text in {"__init__": "", "steps": "STEP = 4", "train": TRAIN, "plain/__main__": ""}.items():
        Path(f"tagger/{name}.py").write_text(text)


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
def test_each_command_runs_a_module(capfd):
    own = ["--", "-m", "x"]
    assert main(["simulate", "--nodes", "2", "-m", "tagger.train", "--unmasked", *own]) == 0
    assert "model 2.0 -m x" in capfd.readouterr().out
    assert main(["launch", "--unmasked", "--run", "mine", "2", "-m", "tagger.train", "-m", "x"]) == 0
    assert capfd.readouterr().out.count("model 2.0 -m x") == 2 and Path("runs/mine/site-1").is_dir()
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    node = [sys.executable, "-m", "p2pfl.node", "--unmasked", "--run", "mine", "--peers", *hosts, "-m", "tagger.train"]
    sites = [subprocess.Popen([*node, "--listen", host, "--folder", host[-5:], *own]) for host in hosts]
    try:
        assert [site.wait(60) for site in sites] == [0, 0]
    finally:
        for site in sites:
            site.kill()
    assert capfd.readouterr().out.count("model 2.0 -m x") == 2
    assert main(["export", f"{hosts[0][-5:]}/runs/mine.first"]) == 0


def test_a_module_is_found_without_running_its_packages():
    Path("tagger/__init__.py").write_text("raise ZeroDivisionError")
    first = (Path("tagger/__init__.py").absolute(), "tagger")
    assert module_files("tagger.train") == [first, (Path("tagger/train.py").absolute(), "tagger")]
    assert module_files("tagger.plain") == [first, (Path("tagger/plain/__main__.py").absolute(), "tagger.plain")]


@pytest.mark.parametrize("name", ["", "none", "tagger", "tagger.none", "tagger.train.py", ".train", "tagger/train.py"])
@pytest.mark.parametrize("command", ["node", "launch 2", "simulate"])
def test_a_missing_module_is_named(command, name, capsys):
    assert main([*command.split(), "-m", *name.split()]) == 2
    assert capsys.readouterr().err.startswith("error: -m")


def test_the_id_of_a_module_is_that_of_its_folder(capsys):
    assert main(["id", "-m", "tagger.train"]) == main(["id", "train.py"]) == 0
    assert len(set(capsys.readouterr().out.split())) == 1 and not Path("tagger.train").exists()
