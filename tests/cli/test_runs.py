"""`p2pfl runs` lists runs, and removes only those that are safe to remove."""

import io
import json
import os
import time
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.course.runs.run_folder import RunFolder

COURSE = {"course": {"name": "fedavg"}}
ALL = {"new", "old", "paused", "busy", "keyed", "notes", "link"}


@pytest.fixture(autouse=True)
def runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, days in (("new", 1), ("old", 40), ("paused", 50), ("keyed", 60), ("../outside", 70)):
        with RunFolder(Path("runs"), COURSE, name) as folder:
            folder.metrics(round=7)
            if name != "paused":
                folder.report({})
        if name == "keyed":
            (folder.path / "hub.key").touch()
        for file in folder.path.iterdir():
            os.utime(file, (time.time() - days * 86400,) * 2)
    Path("runs/notes").mkdir()
    Path("runs/link").symlink_to("../outside")
    with RunFolder(Path("runs"), COURSE, "busy"):
        yield
    assert Path("outside/report.json").exists()


def removed() -> set[str]:
    return ALL - {path.name for path in Path("runs").iterdir()}


def test_the_list(capsys):
    assert main(["runs", "--json"]) == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [row["name"] for row in rows] == ["busy", "new", "old", "paused", "keyed"]
    assert [row["state"] for row in rows] == ["running", "finished", "finished", "unfinished", "finished"]
    assert main(["runs"]) == 0
    assert capsys.readouterr().out.splitlines()[2].split()[:4] == ["new", "finished", "fedavg", "7"]


@pytest.mark.parametrize(
    ("options", "gone"),
    [
        ("--older-than 30", {"old"}),
        ("--keep 0 --unfinished", {"new", "old", "paused"}),
        ("--keep 3 --older-than 30 --unfinished", {"paused"}),
        ("runs/new/ old", {"new", "old"}),
    ],
)
def test_removing(options, gone):
    assert main(["runs", "remove", "--yes", *options.split()]) == 0
    assert removed() == gone


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("", "say which runs"),
        ("old busy --unfinished", "a running process"),
        ("paused", "add --unfinished"),
        ("keyed", "hub.key"),
        ("--keep -1", "0 or more"),
        ("--older-than nan", "0 or more"),
        *((name, "has no run") for name in ("notes", "link", "../outside", "elsewhere/old", ".", "..")),
    ],
)
def test_a_refusal_removes_nothing(options, words, capsys):
    assert main(["runs", "remove", "--yes", *options.split()]) == 2
    assert words in capsys.readouterr().err
    assert not removed()


@pytest.mark.parametrize(("terminal", "typed", "gone"), [(True, "y", {"old"}), (True, "", set()), (False, "y", set())])
def test_it_asks_first(terminal, typed, gone, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    monkeypatch.setattr("sys.stdin.isatty", lambda: terminal)
    assert main(["runs", "remove", "old"]) == (0 if terminal else 2)
    assert removed() == gone
