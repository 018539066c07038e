"""A command shows a script's expected refusal as one line, and all other errors with their tracebacks."""

import subprocess
import sys

import pytest

from p2pfl import ConfigError, CourseError
from p2pfl.cli.main import main
from p2pfl.errors import MethodFailed
from p2pfl.script.places.refusal_lines import refusal_line

REFUSED = "import p2pfl\nwith p2pfl.Group(patience=-1):\n    pass\n"
BROKEN = "import p2pfl\n1 / 0\n"
ON_HOST = "-m p2pfl.node train.py --peers :7700 :7701 :7702 --listen :7700"


def raised_by(code: str) -> BaseException:
    with pytest.raises(Exception) as caught:
        exec(compile(code, "/home/user/train.py", "exec"), {"ConfigError": ConfigError, "CourseError": CourseError})
    return caught.value


def test_a_refusal_has_its_place_and_its_notes():
    error = raised_by("\nraise ConfigError('bits is 1; give 8')")
    error.add_note("in fold 2")
    assert refusal_line(error) == "train.py:2: error: bits is 1; give 8\nin fold 2"


def test_a_refusal_hides_no_error_of_the_users_code():
    assert not refusal_line(raised_by("try:\n    1 / 0\nfinally:\n    raise CourseError('the run is over')"))
    assert not refusal_line(raised_by("1 / 0"))
    assert not refusal_line(MethodFailed("the method has raised KeyError"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "script", "has_traceback"),
    [
        (ON_HOST, REFUSED, False),
        ("-m p2pfl launch 3 train.py", REFUSED, False),
        ("-m p2pfl simulate train.py --nodes 3", REFUSED, False),
        (ON_HOST, BROKEN, True),
        ("train.py", REFUSED, True),
    ],
    ids=["node", "launch", "simulate", "another error", "no command"],
)
def test_only_a_command_shortens_a_refusal(tmp_path, command, script, has_traceback):
    (tmp_path / "train.py").write_text(script)
    done = subprocess.run([sys.executable, *command.split()], cwd=tmp_path, capture_output=True, text=True, check=False)
    said = done.stdout + done.stderr
    assert done.returncode == (2 if command == ON_HOST and script == REFUSED else 1)
    assert ("Traceback" in said) == has_traceback, said
    assert ("train.py:2: error: patience" in said) != has_traceback, said


@pytest.mark.slow
def test_the_help_of_a_simulated_script_names_the_topologies(capsys):
    with pytest.raises(SystemExit):
        main(["simulate", "train.py", "--help"])
    shown = capsys.readouterr().out
    assert "--topology.family" in shown
    assert "member" not in shown


@pytest.mark.slow
def test_a_node_without_a_script_says_what_to_add(tmp_path):
    command = [sys.executable, "-u", "-m", "p2pfl.node", "--peers", "127.0.0.1:1"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as node:
        try:
            line = next(line for line in node.stdout if line.startswith("waiting"))
        finally:
            node.kill()
    assert "SCRIPT.py" in line and "--course" in line
