"""`p2pfl launch` starts a script several times, and stops all if one fails."""

import asyncio
import os
import re
import socket
import sys
from pathlib import Path

import pytest

from p2pfl.cli.launch import _free_addresses
from p2pfl.cli.main import main
from p2pfl.course.building.script_tables import check_file
from p2pfl.terminal.labelled_output import LabelledOutput
from tests.compute.test_capacity import few_open_files

TELLING = """
import os, sys
from p2pfl.host.launched import Launched

place = Launched.here()
print(os.environ["P2PFL_RANK"], os.environ["P2PFL_SIZE"], *sys.argv[1:], place.course, end="")
"""
FAILING = """
import os, pathlib, sys, time

if os.environ["P2PFL_RANK"] == "0":
    pathlib.Path(sys.argv[1] + ".part").write_text(str(os.getpid()))
    os.rename(sys.argv[1] + ".part", sys.argv[1])
    time.sleep(600)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
sys.exit(7)
"""


@pytest.mark.smoke
def test_each_script_learns_its_place(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (script := tmp_path / "train.py").write_text(TELLING)
    assert main(["launch", "--course", "digits", "2", str(script), "--data", "{rank}.csv"]) == 0
    lines = sorted(capsys.readouterr().out.splitlines())
    assert lines == ["[0] 0 2 --data 0.csv digits", "[1] 1 2 --data 1.csv digits"]


@pytest.mark.slow
def test_accepted_words_leave_the_number_and_the_script_alone(tmp_path, capsys):
    (script := tmp_path / "train.py").write_text("import p2pfl.host.launched as l; print(*l.Launched.here().accept)")
    assert main(["launch", "--accept", "changed_run", "unsaved-state", "2", str(script), "--accept", "x"]) == 0
    assert sorted(capsys.readouterr().out.splitlines()) == [f"[{site}] changed_run unsaved_state" for site in (0, 1)]


@pytest.mark.slow
def test_a_failure_stops_the_others(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (script := tmp_path / "train.py").write_text(FAILING)
    assert main(["launch", "2", str(script), str(tmp_path / "pid")]) != 0
    assert "site-1 has ended with the code 7" in capsys.readouterr().err
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


@pytest.mark.slow
def test_a_note_names_an_own_option_that_the_script_gets(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    assert main(["launch", "2", "train.py", "--lr", "1", "--topology.family=star", "--", "--fresh"]) == 0
    note, hint = capsys.readouterr().err.splitlines()
    assert re.search(r"p2pfl status runs/\S+ --watch$", hint)
    assert note.startswith("note: --topology.family ")


def test_run_takes_no_folder_of_a_simulation(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("runs/peers").mkdir(parents=True)
    Path("runs/peers/rehearsal.json").touch()
    assert main(["launch", "--run", "peers", "--fresh", "2", __file__]) == 2
    assert "--run" in capsys.readouterr().err and Path("runs/peers").exists()


@pytest.mark.slow
def test_a_low_soft_limit_of_open_files_is_raised(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("empty.py").touch()
    with few_open_files(spare=6):
        assert main(["launch", "4", "empty.py"]) == 0


def test_mistakes(tmp_path: Path) -> None:
    assert main(["launch", "1", __file__]) == main(["launch", "2", str(tmp_path / "none.py")]) == 2


def test_the_same_traceback_is_shown_once(capsys: pytest.CaptureFixture[str]) -> None:
    async def show() -> None:
        output = LabelledOutput()
        for rank in (1, 0):
            stream = asyncio.StreamReader()
            stream.feed_data(f"Traceback (most recent call last):\n  File a\nKeyError: {rank}\nmore".encode())
            stream.feed_eof()
            await output.show(rank, stream)

    asyncio.run(show())
    lines = capsys.readouterr().out.splitlines()
    assert lines[1:] == ["[1]   File a", "[1] KeyError: 1", "[1] more", lines[4], "[0] more"]
    assert lines[4].startswith("[0] ") and lines[4].endswith("[1]: KeyError: 0")


@pytest.mark.slow
@pytest.mark.parametrize("line", ["launch --course {} 2 train.py", "node train.py --course {}"])
def test_a_bad_course_file_is_named_before_the_script_starts(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "execve", lambda *_: pytest.fail("the script starts"))
    Path("train.py").touch()
    Path("a.yaml").write_text("federate:")
    Path("a.toml").write_text("course.roundz = 3")
    Path("b.toml").write_text("privacy.epsilom = 3")
    words = {"a.yaml": "federatedscope.md", "a.toml": "course.roundz", "b.toml": "epsilom", "none.toml": "none.toml"}
    for file, word in words.items():
        assert main(line.format(file).split()) == 2
        assert word in capsys.readouterr().err


def test_code_in_a_course_file_is_left_to_the_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.toml").write_text('course.name = "beside_the_script:ALGORITHM"')
    check_file(Path("a.toml"), {})


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a site cannot listen at a port that stays bound")
def test_no_other_program_gets_the_port_of_a_site_that_is_still_starting() -> None:
    with _free_addresses(1) as (address,), socket.socket() as other:
        port = int(address.rpartition(":")[2])
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        socket.create_server(("127.0.0.1", port)).close()  # as the site does
