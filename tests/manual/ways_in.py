"""Types what the README shows, with the p2pfl that is installed: the demo, peers, a study and simulations.

`make lowest` runs it in an environment that has only the wheel and what it needs. So it imports nothing of the tests.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
SECONDS = 300  # a busy host needs some


def section(title: str) -> str:
    return README.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def commands(text: str) -> list[str]:
    return re.findall(r"^    (p2pfl .*?)(?: +#.*)?$", text, re.MULTILINE)


def block(text: str, language: str) -> str:
    """The first block of code in this language."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)[0]


class Terminal:
    """A folder, in which commands run with data of their own."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment = {**os.environ, "PATH": path, "PYTHONPATH": "", "XDG_DATA_HOME": str(folder / "share")}

    def type(self, line: str) -> str:
        """The output of a command that has ended well."""
        return subprocess.check_output(
            shlex.split(line), cwd=self.folder, env=self._environment, text=True, timeout=SECONDS
        )

    def python(self, program: str) -> str:
        return self.type(shlex.join(["python", "-c", program]))

    @contextmanager
    def start(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / "log.txt").open("wb") as log:
            self._process = subprocess.Popen(
                shlex.split(line), cwd=self.folder, env=self._environment, stdout=log, stderr=log
            )
        try:
            yield self._process
        finally:
            self._process.kill()
            self._process.wait()

    def until(self, find: Callable[[], object]) -> None:
        """Wait for a condition, while the command that was started runs."""
        end = time.monotonic() + SECONDS
        while True:
            has_ended = self._process.poll() is not None
            if find():
                return
            assert not has_ended and time.monotonic() < end, self._shown()
            time.sleep(0.5)

    def see(self, pattern: str) -> str:
        """Wait until the command that was started has printed this."""
        self.until(lambda: re.search(pattern, self._shown()))
        return re.findall(pattern, self._shown())[0]

    def _shown(self) -> str:
        return (self.folder / "log.txt").read_text("utf-8", errors="replace")


def here() -> str:
    """An option for a free port that no other host can reach."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"--listen :{free.getsockname()[1]}"


def demo(home: Path) -> None:
    print(Terminal(home).type("python -m p2pfl.examples.demo").splitlines()[-2])


def peers(home: Path) -> None:
    init, host, join = commands(section("Train among peers"))
    author, *others = terminals = [Terminal(home / str(seat)) for seat in range(int(init.split()[-1]))]
    for terminal in terminals:
        terminal.type("p2pfl sample patients.csv")
    author.type(init)
    with ExitStack() as started:
        processes = [started.enter_context(author.start(f"{host} {here()}"))]
        author.see("p2pfl invite")  # only a terminal gets the invitation itself, because others may read a log
        invitation = author.type("p2pfl invite").strip()
        processes += [started.enter_context(each.start(join.replace("INVITATION", invitation))) for each in others]
        models = {terminal.see(r"final model (\w{32})") for terminal in reversed(terminals)}
        assert all(process.wait(SECONDS) == 0 for process in processes)
    assert len(models) == 1, models
    print(f"{len(terminals)} peers have the model {models.pop()}")


def study(home: Path) -> None:
    text = section("Ask a study's questions")
    serve, invite, join = commands(text)
    Terminal(home).python(block((ROOT / "docs/tutorials/studies.md").read_text("utf-8"), "python"))  # makes the tables
    first = Terminal(home / "north")

    def all_offer_data() -> bool:
        sites = [json.loads(line) for line in first.type("p2pfl sites --json").splitlines()]
        return sum(bool(site["offers"]) for site in sites) == 3

    with ExitStack() as started:
        started.enter_context(first.start(f"{serve} {here()}"))
        first.see("p2pfl invite")
        for name in ("south", "east"):
            invitation = first.type(invite.replace("south", name)).strip()
            started.enter_context(Terminal(home / name).start(join.replace("INVITATION", invitation)))
        first.until(all_offer_data)
        answer = first.python(block(text, "python"))
    assert "arm=placebo" in answer, answer
    print(answer)


def simulations(home: Path) -> None:
    text = section("Simulate an idea")
    (home / "course.toml").write_text(block(text, "toml"))
    lines = commands(text)
    assert lines
    for line in lines:
        print(line, Terminal(home).type(line), sep="\n")


if __name__ == "__main__":
    for way in (demo, peers, study, simulations):
        print(f"== {way.__name__}", flush=True)
        with TemporaryDirectory(prefix="p2pfl-") as folder:
            way(Path(folder))
