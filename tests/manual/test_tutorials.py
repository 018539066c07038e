"""The programs and commands of the first three tutorials run as they stand there."""

import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import p2pfl
from p2pfl.cli.main import main
from tests.end_to_end.process import free_port
from tests.manual.test_docs import ROOT, blocks
from tests.manual.ways_in import Terminal, commands
from tests.peer_protocol.members import all_of
from tests.preloaded import all_forked
from tests.script.simulation.forks import forked_simulations  # noqa: F401

pytestmark = pytest.mark.slow
MODEL, MESSAGES, SIMULATE = (f"docs/tutorials/{name}.md" for name in ("model", "messages", "simulate"))
Start = Callable[..., "subprocess.Popen[str]"]


def command_lines(page: str, start: str) -> list[list[str]]:
    """The arguments of the page's indented commands that begin with these words."""
    found = re.findall(rf"^    {re.escape(start)} (.+)$", (ROOT / page).read_text("utf-8"), re.MULTILINE)
    assert found
    return [shlex.split(line) for line in found]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The working folder of a reader who has saved the files of the pages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    files = {Path(block.split()[1]): block for block in blocks(MESSAGES, "python")}
    for path, text in files.items():
        path.write_text(text)
        monkeypatch.delitem(sys.modules, path.stem, raising=False)
    Path("course.toml").write_text(blocks(SIMULATE, "toml")[0])
    assert main(["key", "network.key"]) == 0
    yield
    for path in files:
        sys.modules.pop(path.stem, None)


@pytest.fixture
def start() -> Iterator[Start]:
    """Starts Python with these arguments, and kills it after the test."""
    with ExitStack() as stack:

        def started(*arguments: str, stderr: int | None = None) -> subprocess.Popen[str]:
            process = subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, stderr=stderr, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield started


# -- your PyTorch model ------------------------------------------------------------------------------------------------


@pytest.mark.smoke
@pytest.mark.parametrize(("only_trainable", "hashes"), [(False, 1), (True, 4)])
@pytest.mark.usefixtures("forked_simulations")
def test_peers_end_with_one_model_unless_they_keep_their_buffers(only_trainable, hashes, capsys) -> None:
    program, trainable = blocks(MODEL, "python")
    if only_trainable:
        program = program.replace("group.rounds(model, ROUNDS)", trainable.strip())
    Path("train.py").write_text(program.replace("ROUNDS = 100", "ROUNDS = 2"))
    assert main(["simulate", *command_lines(MODEL, "p2pfl simulate")[0]]) == 0
    found = re.findall(r"model hash (\w+)", capsys.readouterr().out)
    assert (len(found), len(set(found))) == (4, hashes)


@pytest.mark.sockets
@pytest.mark.usefixtures("forked_simulations")
@pytest.mark.parametrize("line", commands((ROOT / MODEL).read_text("utf-8").partition("## Try it")[2])[:4])
def test_a_trial_of_the_program_prints_no_warning(line: str, tmp_path: Path) -> None:
    Path("train.py").write_text(blocks(MODEL, "python")[0].replace("ROUNDS = 100", "ROUNDS = 8"))
    assert Terminal(tmp_path).type(line).count("model hash") == 4


@pytest.mark.sockets
async def test_the_group_for_real_hosts_opens_with_its_key() -> None:
    address = f"127.0.0.1:{free_port()}"
    hosts = [address, *(f"127.0.0.1:{free_port()}" for _ in range(2))]

    async def host(folder: str) -> int:
        line = blocks("docs/how-to/hosts.md", "python")[0].replace("state", folder)
        async with eval(line, {"p2pfl": p2pfl, "HOSTS": hosts}) as group:
            assert group.invitation()
            return await group.sum(1)

    assert await all_of(*map(host, "abc")) == [3] * 3


@pytest.mark.sockets
@pytest.mark.timeout(180)
@all_forked
def test_a_killed_peer_returns_and_all_print_one_hash(start: Start) -> None:
    """Peers train until the test has seen the killed one again, so its speed does not matter."""
    program = blocks(MODEL, "python")[0]
    ending = "            if __import__('os').path.exists('last'):\n                group.finish()\n    torch.save"
    Path("train.py").write_text(program.replace("ROUNDS = 100", "ROUNDS = 10**6").replace("    torch.save", ending))
    ports = {f":{7700 + number}": f":{free_port()}" for number in range(4)}
    lines = [[ports.get(word, word) for word in line] for line in command_lines(MODEL, "python -m p2pfl.node")[:4]]
    peers = [start("-m", "p2pfl.node", *arguments, stderr=subprocess.PIPE) for arguments in lines]

    def round_with(count: int) -> int:
        assert peers[1].stdout is not None
        line = next(line for line in peers[1].stdout if f": {count} sites" in line)
        return int(line.split()[1].rstrip(":"))

    round_with(4)
    peers[0].kill()
    assert peers[1].stderr is not None
    awaited = next(line for line in peers[1].stderr if "p2pfl leave-out" in line)
    peers[0] = start("-m", "p2pfl.node", *lines[0])
    while round_with(4) <= int(re.findall(r"\d+", awaited)[0]):
        pass
    Path("last").touch()
    ends = {peer.communicate()[0].splitlines()[-1] for peer in peers}
    assert [peer.returncode for peer in peers] == [0] * 4
    assert len(ends) == 1
    assert ends.pop().startswith("model hash ")


# -- messages and handlers ---------------------------------------------------------------------------------------------


@pytest.mark.sockets
@pytest.mark.parametrize(
    ("file", "printed"),
    [
        ("hello.py", "north 40.0"),
        ("fedavg.py", "[2.0, -3.0]"),
    ],
)
def test_a_program_prints_what_the_page_says(file: str, printed: str, capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(file, run_name="__main__")
    assert printed in capsys.readouterr().out.splitlines()
    assert f"`{printed}`" in (ROOT / MESSAGES).read_text("utf-8")


@pytest.mark.sockets
async def test_the_same_roles_run_with_a_network_key(capsys: pytest.CaptureFixture[str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    names = [name for name, _ in command_lines(MESSAGES, "python hosts.py")]
    run = runpy.run_path("hosts.py")["main"]
    await all_of(*(run(name, address) for name in names))
    assert "[2.0, -3.0]" in capsys.readouterr().out.splitlines()


# -- simulate and compare ----------------------------------------------------------------------------------------------


def test_the_commands_simulate_and_compare(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments in command_lines(SIMULATE, "p2pfl"):
        assert main(arguments) == 0
    assert "reaches 0.9" in capsys.readouterr().out


def test_the_sweep_gives_a_table_and_a_plot(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("pandas")
    pytest.importorskip("matplotlib")
    course = Path("course.toml")
    course.write_text(course.read_text().replace("rounds = 10", "rounds = 2"))
    exec(blocks(SIMULATE, "python")[0], {})
    assert re.findall(r"^\d +(\w+) +accuracy +0\.\d+ +0\.\d+ +3$", capsys.readouterr().out, re.MULTILINE) == [
        "fedavg",
        "fedprox",
        "scaffold",
    ]
    assert Path("compare.png").is_file()


def test_a_model_of_your_own_learns_your_data(capsys: pytest.CaptureFixture[str]) -> None:
    exec(blocks(SIMULATE, "python")[1], {})
    assert float(capsys.readouterr().out.splitlines()[-1]) > 0.9
