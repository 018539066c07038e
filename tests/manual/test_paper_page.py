"""The files and commands of the tutorial on a paper's table run as they stand there, with two rounds."""

import re
import runpy
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from tests.manual.test_docs import ROOT, blocks
from tests.manual.ways_in import Terminal, free_addresses
from tests.preloaded import all_forked

pytestmark = pytest.mark.slow
PAGE = "docs/tutorials/paper.md"
MINE, TABLE = blocks(PAGE, "python")
COURSE, ON_HOSTS = blocks(PAGE, "toml")


def lines(start: str) -> list[str]:
    return re.findall(rf"^    ({re.escape(start)} .+)$", (ROOT / PAGE).read_text("utf-8"), re.MULTILINE)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The working folder of a reader who has saved the files of the page."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    Path("mine.py").write_text(MINE)
    Path("table.py").write_text(TABLE)
    Path("course.toml").write_text(COURSE.replace("rounds = 20", "rounds = 2"))
    yield
    sys.modules.pop("mine", None)


def test_the_page_gives_a_table_and_a_plot_with_bands(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("matplotlib")
    course = Path("course.toml")  # MOON equals FedAvg until a client trains a second time
    course.write_text(course.read_text().replace("fraction = 0.1", "fraction = 0.6").replace("n = 101", "n = 11"))
    runs = runpy.run_path("table.py", run_name="__main__")["runs"]
    printed = re.findall(r"^(\w+): accuracy 0\.\d+ ± 0\.\d+$", capsys.readouterr().out, re.MULTILINE)
    assert printed == ["fedavg", "moon", "feddyn"]
    models = {each.params.numpy().tobytes() for seeds in runs.outcomes.values() for each in seeds.values()}
    assert len(models) == 9
    assert Path("table.png").is_file()
    assert len(runs.plot().collections) == 3
    assert len([line for line in (COURSE + TABLE).splitlines() if line]) <= 16


def test_a_thousand_clients_train_at_a_strong_skew(capsys: pytest.CaptureFixture[str]) -> None:
    [line] = lines("p2pfl simulate")
    assert main(shlex.split(line)[1:]) == 0
    assert "accuracy" in capsys.readouterr().out


@pytest.mark.sockets
@all_forked
def test_the_same_function_runs_on_four_processes(tmp_path: Path) -> None:
    course = Path("course.toml")
    course.write_text(course.read_text().replace("n = 101", "n = 4").replace("= 0.1", "= 1.0") + ON_HOSTS)
    [key] = lines("p2pfl key")
    assert main(shlex.split(key)[1:]) == 0
    [address] = free_addresses(1)
    terminals, processes = [], []
    with ExitStack() as stack:
        for number, line in enumerate(lines("python -m p2pfl.node")):
            terminal = Terminal(tmp_path / str(number))  # a folder has one log
            for name in ("mine.py", "course.toml", "network.key"):
                shutil.copy(name, terminal.folder)
            terminals.append(terminal)
            processes.append(stack.enter_context(terminal.start(line.replace("127.0.0.1:7700", address))))
        assert [process.wait(100) for process in processes] == [0] * 4
    assert len({terminal.see(r"final model (\w+)") for terminal in terminals}) == 1
