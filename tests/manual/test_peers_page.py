"""The commands for peers in docs/tutorials/course.md, with three hosts that each have their own patients."""

import re
import shlex
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from tests.end_to_end.process import free_port, node

pytestmark = pytest.mark.slow
PAGE = (Path(__file__).parents[2] / "docs/tutorials/course.md").read_text("utf-8").partition("## Among peers")[2]


@pytest.mark.sockets(patient=True)
async def test_the_same_command_gives_each_host_the_same_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    init, key, *_ = re.findall(r"^    p2pfl (.+)$", PAGE, re.MULTILINE)
    for command in ("sample patients.csv", init, key):
        assert main(shlex.split(command)) == 0
    [line] = re.findall(r"^    python -m p2pfl\.node (.+)$", PAGE, re.MULTILINE)
    line = re.sub(r"\w+:7700", lambda _: f"127.0.0.1:{free_port()}", line)
    async with AsyncExitStack() as stack:
        hosts = []
        for name in ("north", "south", "west"):
            assert main(["sample", f"{name}.csv"]) == 0
            words = shlex.split(line.replace("patients.csv", f"{name}.csv"))
            options = [str(tmp_path / word) if (tmp_path / word).exists() else word for word in words]
            hosts.append(await stack.enter_async_context(node(tmp_path / name, *options, "--course.rounds", "3")))
        for host in hosts:
            assert await host.end() == 0, host.stderr
        reports = [await host.row("report") for host in hosts]
    assert len({report["model_hash"] for report in reports}) == 1
