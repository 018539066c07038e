"""Measures the peak memory of a group's members, on four real processes with masks and folders. Linux only.

A *model* is four bytes for each weight. The peak is that of a whole process, from its start to its end, with its own
model and without Python and the libraries. Training only adds a number to the weights.

    rounds   all members run `group.rounds` from the start
    late     one member starts when the others have had two rounds
    restart  one member is killed while it trains, and starts again from its folder
    crash    the leader is killed in the middle of a mean, and starts again
    average  `start_from` and `group.average`, in an asyncio program
"""

import argparse
import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[2]
STORIES = ("rounds", "late", "restart", "crash", "average")
MEMBERS = 4
_LAYERS = 24
_ROUNDS = 4  # the run ends with the first one from then on that has all members
_TROUBLED_ROUND = 2
_MOST_SECONDS = 900


class Footprint(NamedTuple):
    """The cost of one run."""

    peaks: list[float]
    """Of each member, in models."""
    gigabytes: float
    """The sum of the members' peaks, with Python and the libraries."""
    cpu: float
    """The seconds of a member's last round."""


def measure(weights: int, story: str = "rounds", bits: int = 32) -> Footprint:
    """Run one of `STORIES`."""
    from tests.end_to_end.process import free_port  # members may run with the code of another commit

    with tempfile.TemporaryDirectory() as shared, ExitStack() as stack:
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(MEMBERS)]
        folders = [Path(shared, str(seat)) for seat in range(MEMBERS)]

        def start(seat: int) -> subprocess.Popen[bytes]:
            job = {"weights": weights, "story": story, "bits": bits, "seat": seat, "addresses": addresses}
            return _start(stack, job, folders[seat])

        processes = [start(seat) for seat in range(MEMBERS)]
        deadline = time.monotonic() + _MOST_SECONDS
        while set(codes := [process.poll() for process in processes]) != {0}:
            if -signal.SIGKILL in codes and Path(shared, "killed").exists():
                seat = codes.index(-signal.SIGKILL)
                processes[seat] = start(seat)
            elif any(codes) or time.monotonic() > deadline:
                outputs = ((folder / "output").read_text("utf-8", "replace")[-3000:] for folder in folders)
                raise RuntimeError(f"the members have the exit codes {codes}:\n" + "\n".join(outputs))
            time.sleep(0.1)
        members = [json.loads((folder / "figures.json").read_text("utf-8")) for folder in folders]
    peaks = [(each["peak"] - each["baseline"]) / each["model"] for each in members]
    return Footprint(peaks, sum(each["peak"] for each in members) / 1e9, fmean(each["cpu"] for each in members))


def _start(stack: ExitStack, job: dict[str, Any], folder: Path) -> subprocess.Popen[bytes]:
    folder.mkdir(exist_ok=True)
    variables = {"PYTHONPATH": str(ROOT), **os.environ, "HOME": str(folder), "OMP_NUM_THREADS": "1"}
    output = stack.enter_context((folder / "output").open("ab"))
    command = [sys.executable, "-P", __file__, "--member", json.dumps(job)]
    process = subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=output)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


# -- a member ----------------------------------------------------------------------------------------------------------


def _bytes_in(field: str) -> int:
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text("utf-8", "replace"))[1])


class _Member:
    """One process. Files in the folder above its own tell it what the others have done."""

    def __init__(self, weights: int, story: str, bits: int, seat: int, addresses: list[str]) -> None:
        import torch

        import p2pfl.script.group  # noqa: F401 - a part of the baseline

        self.story = story
        self.seat = seat
        self.words = {} if bits == 32 else {"bits": bits}
        self.options = {"peers": addresses, "listen": addresses[seat], "folder": "state"}
        self.baseline = _bytes_in("VmRSS")
        width = round((weights / _LAYERS) ** 0.5)
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(_LAYERS)))
        self.cpu = [time.process_time()]

    def train(self) -> None:
        for tensor in self.model.state_dict().values():
            tensor.add_(1e-3 * (1 + self.seat))

    def rounds(self) -> None:
        from p2pfl import Group

        is_last = self.seat == MEMBERS - 1
        while self.story == "late" and is_last and not Path("../begun").exists():
            time.sleep(0.1)
        with Group(**self.options) as group:
            seconds = 0.0
            for round in group.rounds(self.model, 1000, **self.words):
                if round.number >= _TROUBLED_ROUND and not Path("../killed").exists():
                    Path("../begun").touch()
                    if self.story == "restart" and is_last:
                        _die()
                    if self.story == "crash" and group.is_leader:
                        threading.Timer(seconds / 2, _die).start()
                self.train()
                began = time.monotonic()
                round.average()
                seconds = time.monotonic() - began
                self.cpu.append(time.process_time())
                if len(group.contributors) < MEMBERS:
                    time.sleep(seconds)  # as a training does, this gives a newcomer time to fetch the state
                elif round.number + 1 >= _ROUNDS:
                    break

    async def average(self) -> None:
        from p2pfl import Group

        async with Group(**self.options) as group:
            self.model.load_state_dict(await group.start_from(self.model.state_dict()))
            while group.step < _ROUNDS:
                self.train()
                self.model.load_state_dict(await group.average(self.model.state_dict(), **self.words))
                self.cpu.append(time.process_time())

    def run(self) -> None:
        if self.story == "average":
            asyncio.run(self.average())
        else:
            self.rounds()
        size = sum(tensor.nbytes for tensor in self.model.parameters())
        cpu = self.cpu[-1] - self.cpu[-2]
        figures = {"peak": _bytes_in("VmHWM"), "baseline": self.baseline, "model": size, "cpu": cpu}
        Path("figures.json").write_text(json.dumps(figures), "utf-8")


def _die() -> None:
    Path("../killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--weights", type=int, default=100_000_000)
    parser.add_argument("--stories", nargs="+", choices=STORIES, default=STORIES)
    parser.add_argument("--bits", type=int, default=32)
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.member is not None:
        _Member(**options.member).run()
        return
    print(f"{MEMBERS} members, {options.weights:,} weights, {options.bits} bits\n")
    print("| | peak of each member, in models | GB of all | CPU s of a member's round |\n|---|---|---:|---:|")
    for story in options.stories:
        cost = measure(options.weights, story, options.bits)
        peaks = ", ".join(f"{peak:.2f}" for peak in cost.peaks)
        print(f"| {story} | {peaks} | {cost.gigabytes:.1f} | {cost.cpu:.2f} |", flush=True)


if __name__ == "__main__":
    main()
