"""The quickstart, typed as a reader types it: three folders and three terminals on one host."""

from __future__ import annotations

import os
import pty
import re
import shlex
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

from p2pfl.app.commands.main import main
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/how-to/server.md").read_text("utf-8")
_SECONDS = 200.0  # a busy host needs some


class Terminal:
    """A terminal in a folder, and everything that it has shown."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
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
        return subprocess.Popen(f"exec {line}", shell=True, cwd=self.folder, env=environment, **ends)

    def type(self, line: str) -> None:
        """Type a command, and wait until it has ended well."""
        assert self.start(line).wait(_SECONDS) == 0, self.text

    def prepare(self, line: str) -> None:
        """Run a command in this process, if only its files matter."""
        with chdir(self.folder):
            assert main(shlex.split(line)[1:]) == 0

    def answer(self, line: str) -> None:
        os.write(self._screen, f"{line}\n".encode())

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


def section(number: int) -> str:
    [text] = re.findall(rf"^## {number}\..*?(?=^## )", PAGE, re.MULTILINE | re.DOTALL)
    return text


def commands(number: int) -> list[str]:
    return re.findall(r"^    (p2pfl .*)$", section(number), re.MULTILINE)


def alike(line: str) -> str:
    """A pattern for a line of output on the page. Only hashes and names of folders may differ."""
    return r"\s+".join(r"\S+" if re.search(r"\d.{12}", word) else re.escape(word) for word in line.split())


@pytest.mark.sockets
def test_three_machines_end_with_the_same_model(tmp_path: Path) -> None:
    first, *clinics = terminals = [Terminal(tmp_path / name) for name in ("first", "north", "south")]
    tables, [*alone, host], [join] = (commands(number) for number in (1, 2, 3))
    first.type(tables[0])
    for clinic, table in zip(clinics, tables[1:], strict=True):
        clinic.prepare(table)
    for line in alone:
        first.type(line)
    [here] = re.findall(rf"`({host} --listen 127\.0\.0\.1:)7700`", section(2))
    with ExitStack() as started:
        processes = [started.enter_context(running(first, f"{here}{free_port()}"))]
        told = first.see(r"(p2pfl join p2pfl1.*)")
        invitation = told.split()[2]
        assert told == join.replace("INVITATION", invitation)
        processes += [started.enter_context(running(clinic, told)) for clinic in clinics]
        for clinic in clinics:
            clinic.see(r"Take part all the same\?.*")
            clinic.answer("yes")
        models = {terminal.see(r"result (\w{64})") for terminal in terminals}
        assert [process.wait(_SECONDS) for process in processes] == [0, 0, 0]
    assert len(models) == 1
    for line in "".join(re.findall(r"^```\n(.*?)```", section(3), re.MULTILINE | re.DOTALL)).splitlines():
        assert [terminal.see(alike(line)) for terminal in terminals]
    last = clinics[-1]
    run = last.see(r"run folder (\S+)")
    for line in commands(4):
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
def test_a_site_that_says_no_to_single_rows_sends_nothing(tmp_path: Path) -> None:
    hub, site = (Terminal(tmp_path / name) for name in ("hub", "site"))
    for terminal, table in zip((hub, site), commands(1), strict=False):
        terminal.prepare(table)
    hub.prepare(commands(2)[0])
    with running(hub, f"p2pfl host --listen :{free_port()}"), running(site, hub.see(r"(p2pfl join p2pfl1.*)")) as asked:
        site.see(r"Take part all the same\?.*")
        assert "single rows" in " ".join(site.text.split())
        site.answer("no")
        assert asked.wait(_SECONDS) == 2
    sent = [orjson.loads(line) for path in site.folder.rglob("sent.jsonl") for line in path.read_bytes().splitlines()]
    assert [each["what"] for each in sent] == [Reveals.REFUSAL.value] and not list(site.folder.glob("runs/*/"))
