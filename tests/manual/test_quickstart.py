"""The pages on a server and on trees, typed as a reader types them: three folders and terminals on one host."""

import os
import pty
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import orjson
import pandas
import pytest
import xgboost

from p2pfl.cli.main import main
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port
from tests.preloaded import all_forked

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SERVER = (ROOT / "docs/tutorials/course.md").read_text("utf-8").partition("## Among peers")[0]
TREES = (ROOT / "docs/how-to/tables.md").read_text("utf-8").partition("## An example on three hosts")[2]
_SECONDS = 200.0  # a busy host needs some


class Terminal:
    """A terminal in a folder, and everything that it has shown.

    Without a shell, this Python runs the installed command, so that the mark `preloaded` can fork it.
    """

    def __init__(self, folder: Path, *, has_shell: bool = False) -> None:
        folder.mkdir()
        self.folder = folder
        self._has_shell = has_shell
        self._shown = b""
        self._screen, self._keyboard = pty.openpty()
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()

    def _read(self) -> None:
        while True:
            try:
                self._shown += os.read(self._screen, 1 << 16)
            except OSError:
                return

    @property
    def text(self) -> str:
        """What people see, without colours and movements of the cursor."""
        return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]|\r", "", self._shown.decode(errors="replace"))

    def start(self, line: str) -> subprocess.Popen[bytes]:
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        environment = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT), "TERM": "xterm", "COLUMNS": "80"}
        ends = {"stdin": self._keyboard, "stdout": self._keyboard, "stderr": self._keyboard}
        if self._has_shell:
            return subprocess.Popen(f"exec {line}", shell=True, cwd=self.folder, env=environment, **ends)
        name, *arguments = shlex.split(line)
        script = shutil.which(name, path=path)
        assert script, f"{name} is not installed"
        return subprocess.Popen([sys.executable, script, *arguments], cwd=self.folder, env=environment, **ends)

    def type(self, line: str) -> None:
        """Type a command, and wait until it has ended well."""
        assert self.start(line).wait(_SECONDS) == 0, self.text

    def prepare(self, line: str) -> None:
        """Run a command in this process, if only its files matter."""
        with chdir(self.folder):
            assert main(shlex.split(line)[1:]) == 0

    def see(self, pattern: str) -> str:
        """Wait until the terminal shows a line that matches; gives its first group, or all of it."""
        end = time.monotonic() + _SECONDS
        while (found := re.search(f"^{pattern}$", self.text, re.MULTILINE)) is None:
            assert time.monotonic() < end, f"no {pattern} in {self.text}"
            time.sleep(0.1)
        return found[found.re.groups and 1]


@contextmanager
def running(terminal: Terminal, line: str) -> Iterator[subprocess.Popen[bytes]]:
    process = terminal.start(line)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def commands(text: str, *names: str) -> list[str]:
    """The lines of a page that run one of these commands."""
    return re.findall(rf"^    (p2pfl (?:{'|'.join(names)})\b.*)$", text, re.MULTILINE)


def prepared(text: str, tables: list[str], folder: Path) -> list[Terminal]:
    """Three terminals, each with its table. The first one has the course too."""
    terminals = [Terminal(folder / name) for name in ("first", "north", "south")]
    for terminal, table in zip(terminals, tables, strict=True):
        terminal.prepare(table)
    for line in commands(text, "init", "simulate"):
        terminals[0].prepare(line)
    return terminals


def train(text: str, terminals: list[Terminal]) -> str:
    """Host and join as the page says, and wait until all have ended well. Gives the invitation."""
    first, *sites = terminals
    [host], [join] = commands(text, "host"), commands(text, "join")
    [here] = re.findall(rf"`({host} --listen 127\.0\.0\.1:)7700`", text)
    with ExitStack() as started:
        processes = [started.enter_context(running(first, f"{here}{free_port()}"))]
        told = first.see(r"(p2pfl join p2pfl1.*)")
        invitation = told.split()[2]
        typed = join.replace("INVITATION", invitation)
        assert told == typed.removesuffix(" --single-rows"), "a site gives this word itself"
        processes += [started.enter_context(running(site, typed)) for site in sites]
        assert [process.wait(_SECONDS) for process in processes] == [0, 0, 0]
    return invitation


def kinds_sent(site: Terminal) -> set[Reveals]:
    lines = (line for path in site.folder.rglob("sent.jsonl") for line in path.read_bytes().splitlines())
    return {Reveals(orjson.loads(line)["what"]) for line in lines}


@pytest.mark.sockets
@all_forked
def test_three_hosts_end_with_the_same_network(tmp_path: Path) -> None:
    [sample] = commands(SERVER, "sample")
    shortened = SERVER.replace("p2pfl init ", "p2pfl init --course.rounds 5 ")
    terminals = prepared(shortened, [f"{sample} --seed {seed}" for seed in range(3)], tmp_path)
    train(SERVER, terminals)
    for site in terminals[1:]:
        sent = kinds_sent(site)
        assert Reveals.MASKED_UPDATE in sent and not sent & {Reveals.UPDATE, Reveals.OWN_MODEL, Reveals.PLAIN_SUMS}
    assert len({terminal.see(r"final model (\w{32})") for terminal in terminals}) == 1
    assert all(terminal.see(r"verdict: .*") for terminal in terminals)
    first, _, last = terminals
    [report] = commands(SERVER, "report")
    first.prepare(report.replace("RUN", first.see(r"run folder (\S+)")))
    run = last.see(r"run folder (\S+)")
    for line in commands(SERVER, "predict", "export"):
        last.prepare(line.replace("RUN", run))
    table = pandas.read_csv(last.folder / "predictions.csv")
    guessing = table["diagnosis"].value_counts(normalize=True).max()
    assert (table["predicted"] == table["diagnosis"]).mean() > guessing
    assert (last.folder / run / "export/model.onnx").exists()


@pytest.mark.sockets
@all_forked
def test_three_hosts_end_with_the_same_trees(tmp_path: Path) -> None:
    terminals = prepared(TREES, commands(TREES, "sample"), tmp_path)
    invitation = train(TREES, terminals)
    assert len({terminal.see(r"result (\w{64})") for terminal in terminals}) == 1
    [verdict] = re.findall(r"^verdict: .*", TREES, re.MULTILINE)
    assert all(terminal.see(r"\s+".join(map(re.escape, verdict.split()))) for terminal in terminals)
    last = terminals[-1]
    run = last.see(r"run folder (\S+)")
    for line in commands(TREES, "predict", "export"):
        last.type(line.replace("RUN", run))
    table = pandas.read_csv(last.folder / "predictions.csv")
    assert (table["predicted"] == table["Species"]).mean() > 0.9
    export, terms = last.folder / run / "export", []
    for column in orjson.loads((export / "columns.json").read_bytes())["columns"]:
        cells = table[column["name"]]
        if column["kind"] == "date":
            cells = (pandas.to_datetime(cells) - pandas.Timestamp(0)).dt.days
        terms += [cells == value for value in column["values"]] if "values" in column else [cells]
    found = xgboost.Booster(model_file=export / "model.json").inplace_predict(
        pandas.concat(terms, axis=1).to_numpy(float)
    )
    assert abs(found - table.filter(like="probability").to_numpy()).max() < 1e-5
    kept = [path.read_bytes() for path in tmp_path.glob("*/runs/**/*") if path.is_file()]
    assert kept and not any(invitation.encode() in content for content in kept)


@pytest.mark.sockets
def test_a_site_that_has_not_accepted_single_rows_sends_nothing(tmp_path: Path) -> None:
    hub, site = (Terminal(tmp_path / name, has_shell=True) for name in ("hub", "site"))
    for terminal, table in zip((hub, site), commands(TREES, "sample"), strict=False):
        terminal.prepare(table)
    hub.prepare(commands(TREES, "init")[0])
    host = f"p2pfl host --single-rows --listen :{free_port()}"
    with running(hub, host), running(site, hub.see(r"(p2pfl join p2pfl1.*)")) as joining:
        assert joining.wait(_SECONDS) == 2
        site.see(r".*--single-rows.*")
    assert kinds_sent(site) == {Reveals.REFUSAL} and not list(site.folder.glob("runs/*/"))
