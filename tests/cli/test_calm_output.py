"""The default output of the commands is calm, and ends with the result and a command that works."""

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.progress.words import command_line
from p2pfl.link.address import parse_address
from tests.end_to_end.process import places

pytestmark = pytest.mark.slow
REPR = re.compile(r"<[A-Z]\w*[ >]")
END = ["result:", "final", "run", "next:"]


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def printed(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[str]:
    assert main(arguments) == 0
    return capsys.readouterr().out.splitlines()


def starts(lines: list[str]) -> list[str]:
    return [line.split()[0] for line in lines]


def test_a_simulation_has_one_line_per_round(capsys: pytest.CaptureFixture[str]) -> None:
    lines = printed(capsys, "simulate", "digits", "--course.rounds", "3", "--runs", "my runs", "--run", "a")
    assert starts(lines[:5]) == ["fedavg", "round", "round", "round", "the"]
    assert starts(lines[6:]) == ["verdict:", "of", "a", *END]
    assert not REPR.search("\n".join(lines))
    assert shlex.split(lines[-1])[-2:] == ["view", "my runs/a"]
    verbose = printed(capsys, "simulate", "digits", "--course.rounds", "3", "-v")
    details = [line for line in verbose if REPR.search(line)]
    assert len(details) == 2 and "report" in starts(verbose)
    assert all(line in Path("my runs/a/log.txt").read_text() for line in details)


@pytest.mark.parametrize("options", [[], ["-v"]])
def test_on_a_terminal_a_bar_replaces_the_lines(
    options: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    text = "\n".join(printed(capsys, "simulate", "digits", "--course.rounds", "3", *options))
    assert "3/3" in text
    assert text.count(" MB  accuracy") == (3 if options else 0)


@pytest.mark.usefixtures("preloaded_workers")
def test_the_command_after_a_search_works(capsys: pytest.CaptureFixture[str]) -> None:
    search = ["--over", "train.lr=0.1,0.2", "--scheduler", "grid", "--course.rounds", "1", "--runs", "my runs"]
    lines = printed(capsys, "tune", "digits", *search, "-v")
    assert starts(lines).count("trial") == 2
    assert starts(printed(capsys, *shlex.split(lines[-1])[-2:])[-4:]) == END


@pytest.mark.smoke
def test_a_printed_command_works_without_p2pfl_on_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    words = shlex.split(command_line("--version"))
    assert words[0] == sys.executable
    assert subprocess.run(words, capture_output=True, check=True).stdout.startswith(b"p2pfl ")


@pytest.mark.sockets
async def test_hosts_print_one_line_per_round(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    course = ["--course", "digits", "--topology.n", "2", "--course.rounds", "3", "--listen", ":0"]
    hub = TrainerNode(*host_command([*course, *places(tmp_path / "hub")]))
    async with asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        while hub.node.seat is None:  # noqa: ASYNC110 - the node may not have started yet
            await asyncio.sleep(0.01)
        client = TrainerNode(*host_command(["--peers", hub.node.addresses[0], *places(tmp_path / "client")]))
        group.create_task(client.run())
    lines = capsys.readouterr().out.splitlines()
    text = "\n".join(line for line in lines if not line.startswith("peer id "))
    assert not REPR.search(text)
    assert hub.node.id[:10] not in text and client.node.id[:10] not in text
    assert f"{parse_address(hub.node.addresses[0]).label} joined" in lines, "the client calls the hub by its address"
    assert sum(line.endswith(" joined") for line in lines) == 2
    assert [sum(f"round {round} " in line for line in lines) for round in (1, 2, 3)] == [1, 1, 1], (
        "only the hub has metrics"
    )
    assert "gone" not in text and "left" not in text
    assert starts(lines[-3:]) == END[1:] and starts(lines).count("result:") == 1
    log = (tmp_path / "hub/runs/run/log.txt").read_text()
    assert all(words in log for words in ("listening on", "<Topology", "is committed", client.node.id[:10]))
