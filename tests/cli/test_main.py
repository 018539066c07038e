"""The command line: help for everything, one line and exit code 2 for every mistake, never a traceback."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from functools import cache
from importlib.metadata import version
from pathlib import Path

import pytest

from p2pfl.cli.main import COMMANDS, loading, main
from p2pfl.terminal.exit_codes import EXIT_CODES
from tests.sweeps import full

pytestmark = pytest.mark.slow
DIGITS = str(Path(__file__).parents[2] / "examples" / "digits.toml")


def test_without_a_command_it_lists_them(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == main(["-h"]) == main(["--help"]) == 0
    said = capsys.readouterr().out
    screen = said[: len(said) // 3]
    assert said == 3 * screen
    assert len(screen.splitlines()) < 24 and max(map(len, screen.splitlines())) <= 80
    of_scripts, further = (part.splitlines()[1:] for part in screen.split("\n\n")[1:3])
    script = [line.split()[0] for line in of_scripts]
    assert script == ["simulate", "launch", "key", "node", "view", "report", "status", "export"]
    assert {*script, *(name for line in further for name in line.rpartition("  ")[2].split())} == {*COMMANDS}


@pytest.mark.parametrize("name", ["simulate", "node"])
def test_help_names_the_script_first(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([name, "--help"])
    script, course, *_ = capsys.readouterr().out.splitlines()
    assert f"{name} SCRIPT.py" in script and "course" in course.lower()


@pytest.mark.parametrize(
    "arguments",
    [*([name] for name in COMMANDS), ["simulate", DIGITS], ["node", "--course", DIGITS], ["topology", "show"]],
    ids=" ".join,
)  # fmt: skip
def test_every_command_has_a_short_help(
    arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit) as left:
        main([*arguments, "--help"])
    assert left.value.code in (0, None)
    said = capsys.readouterr()
    assert "usage: " in said.out
    assert said.out.endswith(f"\n{EXIT_CODES}\n")
    assert not said.err
    assert said.out.count("\n") <= 80
    assert not list(tmp_path.iterdir())


def test_help_of_a_course_shows_its_own_fields_with_the_values_of_the_file(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["simulate", DIGITS, "--help", "all"])
    said = " ".join(capsys.readouterr().out.replace("│", " ").split())
    for option in ("--course.rounds", "--course.quorum", "--train.lr", "--partition.alpha", "--seed", "--runs"):
        assert option in said
    assert "(default: 0.2)" in said


@pytest.mark.parametrize(("course", "origin"), [([], "the example digits"), ([DIGITS], DIGITS)])
def test_help_names_the_course_whose_values_it_shows(
    course: list[str], origin: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["simulate", *course, "--help"])
    assert f"values of {origin}." in " ".join(capsys.readouterr().out.split())


MISTAKES = {
    ("simulat", DIGITS): "there is no command 'simulat'; did you mean simulate?",
    ("simulate",): "the course file is missing",
    ("simulate", "none.toml"): "there is no course file none.toml",
    ("simulate", DIGITS, "--train.lrr", "3"): "did you mean --train.lr?",
    ("simulate", DIGITS, "--train.lr", "fast"): "error parsing --train.lr",
    ("simulate", DIGITS, "--train.lr"): "missing value for argument '--train.lr'",
    ("simulate", DIGITS, "--model.hidden", "3", "x"): "error parsing --model.hidden",
    ("simulate", DIGITS, "surplus"): "unrecognized options: surplus",
    ("simulate", DIGITS, "--course.rounds", "0"): "course.rounds is 0; it must be at least 1",
    ("simulate", DIGITS, "--data.source", "digit"): "did you mean 'digits'",
    ("simulate", DIGITS, "--data.source", "./none.csv"): "none.csv",
    ("simulate", DIGITS, "--model.name", "mpl"): "did you mean 'mlp'",
    ("simulate", DIGITS, "--model.name", "./none.py:Net"): "there is no file none.py",
    ("simulate", DIGITS, "--topology.family", "stra"): "did you mean 'star'",
    ("simulate", DIGITS, "--topology.family", "ring"): "fedavg cannot run on",
    ("simulate", DIGITS, "--topology.n", "0"): "n is 0; it must be at least 1",
    ("simulate", DIGITS, "--topology.n", "1"): "",
    ("simulate", DIGITS, "--topology.n", "5000"): "",
    ("simulate", DIGITS, "--topology.parameters", "edges", "2"): "parameter 'edges' is unknown",
    ("simulate", DIGITS, "--partition.scheme", "iidd"): "partition.scheme is 'iidd'; it must be one of iid",
    ("simulate", DIGITS, "--compute", "thread"): "did you mean 'threads'",
    ("simulate", DIGITS, "--train.optimizer", "Adamm"): "did you mean 'Adam'",
    ("simulate", DIGITS, "--runs", "/proc/none"): "cannot be written",
    ("node",): "give --course FILE to start a course, or --peers ADDRESS to join one",
    ("node", "--course"): "--course TEXT",
    ("node", "--course", DIGITS): "neither --listen nor --peers",
    ("node", "--course", DIGITS, "--listen", ":x"): "",
    ("node", "--course", DIGITS, "--listen", "0.0.0.0:0"): "",
    ("node", "--course", DIGITS, "--listen", ":0", "--seat", "77"): "--seat is 77; the course has seats 0 to 8",
    ("node", "--peers", ":1", "--course.rounds", "3"): "unrecognized options",
    ("node", "--network-key", "k", "main.py"): "there is no script main.py",
    ("node", "--peers", ":1", ":2", "main.py"): "there is no script main.py",
    ("node", "--peers", ":1", "--model.x", "main.py"): "unrecognized options: --model.x",
    ("node", "--peers", ":1", "--pers", ":1"): "did you mean --peers?",
    ("node", "--peers", ":1", "--trust", "nobody"): "nobody",
    ("node", "--peers", ":1", "--network-key", "none.key"): "none.key",
    ("node", "--peers", ":1", "--allow", "me"): "",
    ("node", "--peers", ":1", "--tls-ca", "none.pem"): "the PEM files for TLS cannot be loaded",
    ("node", "--peers", ":1", "--name", "a\nb"): "name is",
    ("node", "--peers", ":1", "--compute", "gpu"): "--compute 'gpu' is unknown",
    ("node", "--peers", ":1", "--log", "jason"): "invalid choice 'jason' for argument '--log'",
    ("node", "--peers", ":1", "--log-level", "loud"): "invalid choice 'loud' for argument '--log-level'",
    ("node", "--peers", ":1", "--metrics-listen", "http://x"): "--metrics-listen is 'http://x'; write HOST:PORT",
    ("doctor",): "--peers is missing",
    ("doctor", "--peers", "hub"): "the port is missing",
    ("doctor", "--peers", ":1", "--course", "none.toml"): "there is no course file none.toml",
    ("check", "none.toml"): "none.toml",
    ("check", "none"): "none",
    ("topology", "show", "none"): "none",
    ("topology", "show", "ring:x"): "write the number of nodes after the colon",
    ("topology", "show", "ring:8", "--to", "a.pdf"): "",
    ("topology", "show", "ring:8", "--to", "none/a.svg"): "--to: none/a.svg cannot be written (No such file",
    ("check", DIGITS, "--to", "none/a.svg"): "--to: none/a.svg cannot be written",
    ("data", "show", DIGITS, "--to", "none/a.svg"): "--to: none/a.svg cannot be written",
    ("data", "show", "none.toml"): "none.toml",
    ("data", "show", DIGITS, "--to", "a.pdf"): "name a file that ends in .svg",
}


@pytest.mark.parametrize("arguments", MISTAKES, ids=" ".join)
def test_a_mistake_is_one_line_and_exit_code_2(
    arguments: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(arguments) == 2
    said = capsys.readouterr().err
    assert said.startswith("error: "), said
    assert said.count("\n") == 1, said
    assert MISTAKES[arguments] in said


def test_a_key_that_others_can_read_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    key = tmp_path / "identity.key"
    assert main(["id", str(key)]) == 0
    key.chmod(0o640)
    capsys.readouterr()
    assert main(["node", "--peers", ":1", "--identity", str(key)]) == 2
    said = capsys.readouterr().err
    assert str(key) in said
    assert said.count("\n") == 1


def test_an_interrupt_while_torch_is_loaded_is_not_swallowed(monkeypatch: pytest.MonkeyPatch) -> None:
    left: list[int] = []
    monkeypatch.setattr(os, "_exit", left.append)
    before = signal.getsignal(signal.SIGINT)
    with loading(), suppress(BaseException):  # as some library does
        signal.raise_signal(signal.SIGINT)
    assert left == [130]
    assert signal.getsignal(signal.SIGINT) is before


RUN = [sys.executable, "-c", "from p2pfl.cli.main import run; run()", "simulate", DIGITS]


@pytest.mark.parametrize("options", [full(["--json", "--course.rounds", "2"]), ["--help"]], ids=["json", "help"])
def test_who_reads_no_further_gets_no_traceback(tmp_path: Path, options: list[str]) -> None:
    command = [*RUN, "--runs", str(tmp_path), *options]
    reading, writing = os.pipe()
    os.close(reading)
    done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, text=True, timeout=60, check=False)
    os.close(writing)
    assert done.returncode == 1
    assert done.stderr == ""


@pytest.mark.parametrize("options", [["--json"], full([])], ids=["json", "text"])
@pytest.mark.preloaded
def test_a_run_goes_on_while_the_disk_behind_stdout_is_full(tmp_path: Path, options: list[str]) -> None:
    command = [*RUN, "--runs", str(tmp_path), "--run", "a", "--course.rounds", "2", *options]
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60, check=False)
    assert done.returncode == 0
    assert done.stderr.count("cannot write to stdout: No space left on device; ") == 1
    assert (tmp_path / "a" / "report.json").exists()


@pytest.mark.smoke
def test_the_version_is_that_of_the_package(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"p2pfl {version('p2pfl-aio')}\n"


def test_help_needs_no_course_file(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main(["simulate", "--help"])
    assert not end.value.code
    assert "--course.rounds" in capsys.readouterr().out


_HEAVY = ("torch", "numpy", "aiohttp")


@cache
def loaded_by(command: str) -> list[str]:
    """The modules that a new Python has after the import of a command."""
    module = f"p2pfl.{COMMANDS[command].partition(':')[0]}" if command in COMMANDS else "p2pfl"
    program = f"import sys, p2pfl.cli.main, {module}; print(*sys.modules)"
    return subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, check=True).stdout.split()


@pytest.mark.parametrize(
    ("command", "unneeded"),
    [
        ("--version", ("json", "asyncio")),
        ("key", (*_HEAVY, "rich")),
        ("invite", (*_HEAVY, "rich")),
        ("report", (*_HEAVY, "asyncio")),
        ("view", ("torch", "rich.console")),
        ("status", ("torch", "prometheus_client", "p2pfl.node.node")),
        ("join", ("torch", "aiohttp", "prometheus_client")),
        ("predict", ("aiohttp", "p2pfl.tables.vertical.parties")),
        ("simulate", ("aiohttp", "p2pfl.tables.sums.engine", "p2pfl.rounds.streaming.streamer")),
        ("node", ("p2pfl.cli.simulate", "p2pfl.tables.vertical.tree_active", "p2pfl.rounds.gossip.node")),
        ("node", ("p2pfl.sums.exact.messages", "p2pfl.consensus.messages", "p2pfl.node.overlay.messages")),
        ("init", ("polars", "p2pfl.node.node")),
        ("data", ("p2pfl.node.node",)),
        ("fuzz", ("p2pfl.node.overlay.overlay", "p2pfl.rounds.finish.agreeing")),
    ],
)
def test_a_command_starts_without_the_modules_of_others(command: str, unneeded: tuple[str, ...]) -> None:
    assert set(unneeded).intersection(loaded_by(command)) == set()


def test_help_and_early_mistakes_need_no_torch(tmp_path: Path) -> None:
    program = """
import contextlib, sys
from p2pfl.cli.main import COMMANDS, main
for name in COMMANDS:
    for page in (["--help"], ["--help", "all"]):
        with contextlib.suppress(SystemExit):
            main([name, *page])
            raise AssertionError(f"{name} has shown no help")
        assert "torch" not in sys.modules, (name, page)
assert main(["join", "no-invitation"]) == main(["host"]) == 2
assert "torch" not in sys.modules
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_method_on_tables_is_written_and_simulated_without_torch(tmp_path: Path) -> None:
    program = """
import sys
from p2pfl.cli.main import main
for line in ("sample a.csv --seed 1", "init --data a.csv --algorithm glm", "simulate course.toml"):
    assert main(line.split()) == 0
    assert "torch" not in sys.modules, line
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_plain_simulation_loads_nothing_that_only_other_courses_need(tmp_path: Path) -> None:
    program = """
import sys
from p2pfl.cli.main import main
assert main(["simulate", "digits", "--course.rounds", "1"]) == 0
print(*sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True)
    loaded = set(done.stdout.splitlines()[-1].split())
    ours = ("sums.exact.messages", "rounds.gossip.synchronous", "node.overlay", "learn.compression.quantize")
    assert "p2pfl.rounds.server.server" in loaded
    assert not loaded & {"aiohttp", "polars", "typeguard", "rich.progress", *(f"p2pfl.{name}" for name in ours)}
