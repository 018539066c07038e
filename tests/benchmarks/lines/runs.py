"""One run of a row: a process for each node, on an emulated network."""

import json
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, redirect_stdout
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from p2pfl.cli.main import main
from tests.benchmarks.lines import nodes
from tests.benchmarks.lines.network import Network
from tests.benchmarks.lines.rows import WITH_SERVER, Row

_START_SECONDS = 120.0  # for the start and the end of a run on a busy host
_SLOWEST = 50  # times the limit; twice what cubic needs with loss
_HUB = "hub"


class Measured(NamedTuple):
    round_seconds: float
    controls: frozenset[str]
    """The congestion controls that the sites' links had."""


def measure(row: Row) -> Measured:
    """Make one run. Call this in a process of its own, since it leaves the host's network for good."""
    network = Network(row.lines, is_relayed=row.program == "relayed")
    programs = {str(seat): partial(nodes.run_site, row, seat) for seat in range(row.lines.sites)}
    if row.program in (*WITH_SERVER, "relayed"):
        programs[_HUB] = partial(nodes.run_hub, row)
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        shared = Path(temporary)
        with redirect_stdout(stack.enter_context((shared / "output").open("w", encoding="utf-8"))):
            main(["key", str(shared / nodes.KEY)])
        processes = {}
        for host, (name, program) in enumerate(programs.items()):
            network.enter_new_host(host, row.congestion_control)
            processes[shared / name] = _start(stack, program, shared / name)
        deadline = time.monotonic() + _START_SECONDS + _SLOWEST * row.limit_seconds * row.job.trainings
        network.forward_while(partial(_is_running, processes, deadline))
        files = [folder / nodes.MARKS for folder in processes if folder.name != _HUB]
        sites = [[json.loads(line) for line in file.read_text("utf-8").splitlines()] for file in files]
    if (counts := [len(marks) for marks in sites]) != [row.job.trainings] * len(sites):
        raise RuntimeError(f"{row.label}: the sites have trained {counts} times, and not {row.job.trainings}")
    times = [fmean(mark["time"] for mark in training) for training in zip(*sites, strict=True)]
    controls = frozenset(name for marks in sites for mark in marks[1:] for name in mark["controls"])
    return Measured(nodes.round_seconds(times), controls)


def _start(stack: ExitStack, program: Callable[[], None], folder: Path) -> BaseProcess:
    folder.mkdir()
    (folder / "output").touch()
    process = multiprocessing.get_context("fork").Process(target=_run_in, args=(folder, program))
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def _run_in(folder: Path, program: Callable[[], None]) -> None:
    os.chdir(folder)
    os.environ["HOME"] = str(folder)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:  # no proxy can be reached from here
        del os.environ[name]
    output = os.open("output", os.O_WRONLY | os.O_APPEND)
    for stream in (1, 2):
        os.dup2(output, stream)
    program()


def _is_running(processes: Mapping[Path, BaseProcess], deadline: float) -> bool:
    """Whether a site still runs; a relay never ends. Raises RuntimeError if a node has failed, or the time is up."""
    codes = [process.exitcode for process in processes.values()]
    if any(codes) or time.monotonic() > deadline:
        outputs = ((folder / "output").read_text("utf-8", "replace")[-1500:] for folder in processes)
        raise RuntimeError(f"the nodes have the exit codes {codes}:\n" + "\n".join(outputs))
    return any(process.is_alive() for folder, process in processes.items() if folder.name != _HUB)
