"""Starts the programs that send a run to experiment trackers; see tracker_export.py.

They never slow or stop the run.
"""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from p2pfl.errors import MissingPackage, pip_install

__all__ = ["RunOutcome", "TrackerName", "check_trackers", "send_stored", "tracked"]

log = logging.getLogger("p2pfl.app")
TrackerName = Literal["tensorboard", "mlflow", "wandb"]
RunOutcome = Literal["finished", "failed", "killed"]
"""`killed`: by Ctrl-C or a signal. Such a run can be resumed, like one that has failed."""
_REPORT = "report.json"  # a course writes it at its end
_PACKAGES = {"tensorboard": "tensorboard>=2.18", "mlflow": "mlflow>=3", "wandb": "wandb>=0.32"}
_SILENT_SECONDS, _LINGER_SECONDS = 2.0, 30.0  # at the end of a run, until trackers have taken the last rounds


def check_trackers(names: Sequence[str]) -> None:
    """Raise MissingPackage if the package of a tracker is not installed."""
    for name in names:
        found = find_spec(name)
        if found is None or found.origin is None:  # a folder ./wandb with data is no package
            raise MissingPackage(f"--track {name}", pip_install(_PACKAGES[name]))


@contextmanager
def tracked(
    folder: Path, names: Sequence[str], say: Callable[[str], None], outcome: Callable[[], RunOutcome] = lambda: "killed"
) -> Iterator[Sequence[threading.Thread]]:
    """Send the run in `folder` to these trackers during the block, and to those that had it before a restart.

    `say` prints a line for the user. It is called on other threads, one for each tracker, which the block gets. They
    end when the trackers have everything. `outcome`: that of a block without an error, if it writes no report.
    """
    known = (name for name in _PACKAGES if (folder / f"tracker-{name}.json").exists())
    before, started = _report_of(folder), {}
    for name in dict.fromkeys((*names, *known)):
        try:
            started[name] = _Program(name, folder, say)
        except OSError as error:
            log.warning("%s gets no metrics, because its program cannot be started: %s", name, error)
    has_failed = False
    try:
        yield [program.listening for program in started.values()]
    except Exception:
        has_failed = True
        raise
    finally:
        told: RunOutcome = "failed" if has_failed else outcome()
        if _report_of(folder) != before:
            told = "finished"
        for program in started.values():
            program.conclude(told)
        if told != "killed":  # a container ends with this process, and would take the trackers' programs with it
            _linger({name: program.listening for name, program in started.items()}, say)


def send_stored(folder: Path, name: str, outcome: RunOutcome, say: Callable[[str], None]) -> bool:
    """Send the rounds of a stored run that this tracker lacks, and wait for it. Returns whether it has them all."""
    program = _Program(name, folder, say)
    program.conclude(outcome)
    program.listening.join()
    return not program.has_warned


def _report_of(folder: Path) -> int | None:
    """The time of the run's report; None if there is none. A run that is prolonged has an older one."""
    try:
        return (folder / _REPORT).stat().st_mtime_ns
    except FileNotFoundError:
        return None


def _linger(listening: Mapping[str, threading.Thread], say: Callable[[str], None]) -> None:
    """Wait for a short time until all trackers have the last rounds. Ctrl-C ends the wait, and nothing else."""
    until = time.monotonic() + _LINGER_SECONDS
    with suppress(KeyboardInterrupt):
        for name, thread in listening.items():
            thread.join(_SILENT_SECONDS)
            if thread.is_alive():
                say(f"waiting for {name}, which takes the last rounds")
                thread.join(max(0.0, until - time.monotonic()))
    for name, thread in listening.items():
        if thread.is_alive():
            say(f"{name} goes on in the background")


class _Program:
    """The process that sends a run to one tracker."""

    def __init__(self, name: str, folder: Path, say: Callable[[str], None]) -> None:
        """Raises OSError."""
        flags = ["-P"] * {"", str(Path.cwd())}.isdisjoint(sys.path)  # it imports from here only if this process does
        self._name, self._say = name, say
        self.has_warned = False
        self._process = subprocess.Popen(
            (sys.executable, *flags, "-m", "p2pfl.course.runs.tracker_export", name, str(folder)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            encoding="utf-8",
            start_new_session=True,  # Ctrl-C is for the run, which then ends this process
        )
        self.listening = threading.Thread(target=self._listen, daemon=True)
        self.listening.start()

    def conclude(self, outcome: RunOutcome) -> None:
        """Tell the process that no more rounds come."""
        assert self._process.stdin is not None, "it is a pipe"
        with suppress(OSError):  # the process is gone
            self._process.stdin.write(outcome)
            self._process.stdin.close()

    def _listen(self) -> None:
        """Print what the process says, until it ends."""
        assert self._process.stdout is not None, "it is a pipe"
        with self._process.stdout as lines:
            for line in lines:
                kind, _, sentence = line.rstrip("\n").partition(" ")
                if kind == "warning":
                    self._warn(sentence)
                else:
                    self._say(sentence)
        if code := self._process.wait():
            self._warn(f"the program that sends metrics to {self._name} failed with code {code}; the run continues")

    def _warn(self, sentence: str) -> None:
        self.has_warned = True
        log.warning("%s", sentence)
