"""The files and commands of docs/how-to/gossip.md run as they stand there."""

import re
import shlex
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from tests.end_to_end.process import free_port, node

pytestmark = pytest.mark.slow
PAGE = (Path(__file__).parents[2] / "docs/how-to/gossip.md").read_text("utf-8")
COMMANDS = re.findall(r"^    p2pfl (.+)$", PAGE, re.MULTILINE)


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, text in re.findall(r"`(\w+\.toml)`[^`]*```toml\n(.*?)```", PAGE, re.DOTALL):
        (tmp_path / name).write_text(text)


@pytest.mark.parametrize("line", COMMANDS)
def test_a_command_runs(line: str) -> None:
    assert main(shlex.split(line)) == 0


@pytest.mark.sockets(patient=True)
async def test_the_ring_ends_with_one_model_although_a_host_is_killed(tmp_path: Path) -> None:
    assert main(["key", "network.key"]) == 0
    [line] = re.findall(r"^    python -m p2pfl\.node (--course .+)$", PAGE, re.MULTILINE)
    line = re.sub(r"\w+:7700", lambda _: f"127.0.0.1:{free_port()}", line)
    options = [str(tmp_path / word) if (tmp_path / word).exists() else word for word in shlex.split(line)]
    options += ["--course.rejoin_seconds", "5", "--train.epochs", "5"]  # a short wait, and time to kill one
    async with AsyncExitStack() as stack:
        hosts = [await stack.enter_async_context(node(tmp_path / name, *options)) for name in "abcd"]
        killed, *survivors = hosts
        await killed.row("round", round=2)
        await killed.stop()
        for host in survivors:
            assert await host.end() == 0, host.stderr
        reports = [await host.row("report") for host in survivors]
    assert len({report["model_hash"] for report in reports}) == 1
