"""Measures what one script costs among peers, on a star and on a ring, beside Flower. Linux only.

Each site and each server is a real process on 127.0.0.1. Training only adds noise to the weights, and its CPU time is
left out. The programs take turns, and each figure is the median of the repeats.

CPU time is that of a round after the first ones, as a mean over the sites. Memory is that of the largest site, with the
script's own model: *held* when a training begins, and the *peak* until the process ends. A site's memory is counted in
models of --dtype, and a server's in models of float32. Python and the libraries are left out, by subtracting the memory
of a run with a tiny model. topology_nodes.py has the programs.
"""

import argparse
import json
import math
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from tests.benchmarks.round_cost import Host, start_peer, wait_for_peers
from tests.end_to_end.process import free_port

PROGRAMS = {
    "peers": "among peers, masked",
    "star": "star, masked",
    "plain-star": "star, unmasked",
    "ring": "ring, unmasked",
    "flower": "Flower",
    "secagg": "Flower with SecAgg+",
}
WITH_FLOWER = ("flower", "secagg")
_WITHOUT_SERVER = ("peers", "ring")
_WEIGHT_BYTES = {"float32": 4, "bfloat16": 2}
_WARM_ROUNDS = 1  # it loads modules, and its buffers are new
_TINY = 10_000  # weights of a run that shows a program's memory without a model


@dataclass(frozen=True, slots=True)
class Job:
    """The work of one run."""

    program: str
    sites: int
    weights: int
    layers: int
    dtype: str
    rounds: int
    """That are measured."""

    @property
    def trainings(self) -> int:
        return _WARM_ROUNDS + self.rounds + 1


class Figures(NamedTuple):
    """CPU seconds of a round, and memory. Those of a server are NaN if there is none."""

    site_cpu: float
    server_cpu: float
    held: float
    peak: float
    server_peak: float


def measure(job: Job) -> Figures:
    """Make one run. Its memory is in bytes, with Python and the libraries."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(job.sites)]
    seats = list(range(job.sites)) if job.program in _WITHOUT_SERVER else [None, *range(job.sites)]
    with tempfile.TemporaryDirectory() as shared, ExitStack() as stack:
        folders = [Path(shared, "server" if seat is None else str(seat)) for seat in seats]
        processes = []
        for seat, folder in zip(seats, folders, strict=True):
            folder.mkdir()
            server = processes[0].pid if processes and None in seats else None
            place = {"seat": seat, "addresses": addresses, "server": server}
            command = [sys.executable, "-m", "tests.benchmarks.topology_nodes", *map(json.dumps, (asdict(job), place))]
            processes.append(start_peer(stack, command, Host(addresses[0]), folder))
        wait_for_peers(processes, folders)
        lines = [(folder / "marks.jsonl").read_text("utf-8").splitlines() for folder in folders]
    nodes = [[json.loads(line) for line in each] for each in lines]
    sites = nodes[-job.sites :]
    if (counts := [len(marks) - 1 for marks in sites]) != [job.trainings] * job.sites:
        raise RuntimeError(f"the sites have trained {counts} times, and not {job.trainings}; is the host busy?")
    trainings = [marks[_WARM_ROUNDS:-1] for marks in sites]  # the last mark is that of the end

    def each_round(name: str) -> float:
        return fmean(marks[-1][name] - marks[0][name] for marks in trainings) / job.rounds

    return Figures(
        site_cpu=each_round("cpu"),
        server_cpu=each_round("server_cpu"),
        held=max(mark["resident"] for marks in trainings for mark in marks),
        peak=max(marks[-1]["peak"] for marks in sites),
        server_peak=nodes[0][-1]["peak"] if None in seats else math.nan,
    )


def compare(jobs: Sequence[Job], repeats: int) -> dict[str, Figures]:
    """The medians of each program, with memory in models. The programs take turns, so a busy minute slows them all."""
    runs: dict[Job, list[Figures]] = {job: [] for job in jobs}
    for _ in range(repeats):
        for job in jobs:
            runs[job].append(measure(job))
    found = {}
    for job in jobs:
        middle = Figures(*map(median, zip(*runs[job], strict=True)))
        empty = measure(replace(job, weights=_TINY, rounds=1))
        model = job.weights * _WEIGHT_BYTES[job.dtype]
        found[job.program] = middle._replace(
            held=(middle.held - empty.held) / model,
            peak=(middle.peak - empty.peak) / model,
            server_peak=(middle.server_peak - empty.server_peak) / (job.weights * _WEIGHT_BYTES["float32"]),
        )
    return found


def table(found: Mapping[str, Figures], sites: int) -> str:
    """The result of `compare` in Markdown."""
    head = ["", "CPU s, a site", "the server", "all nodes", "models that a site holds", "its peak", "the server's peak"]
    rows = [head, ["---", *["---:"] * (len(head) - 1)]]
    for program, each in found.items():
        total = sites * each.site_cpu + (0 if program in _WITHOUT_SERVER else each.server_cpu)
        figures = [(each.site_cpu, 3), (each.server_cpu, 3), (total, 2)]
        figures += [(each.held, 1), (each.peak, 1), (each.server_peak, 1)]
        cells = ["" if math.isnan(figure) else f"{figure:.{digits}f}" for figure, digits in figures]
        rows.append([PROGRAMS[program], *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    parser.add_argument("--sites", type=int, default=4)
    parser.add_argument("--weights", type=int, default=10_000_000)
    parser.add_argument("--layers", type=int, default=0, help="of four tensors each; 0: the model is one tensor")
    parser.add_argument("--dtype", choices=_WEIGHT_BYTES, default="float32")
    parser.add_argument("--rounds", type=int, default=3, help="that are measured in a run")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args(arguments)
    if min(options.rounds, options.repeats) < 1:
        parser.error("--rounds and --repeats must be at least 1")
    if options.dtype != "float32" and set(options.programs).intersection(WITH_FLOWER):
        parser.error("Flower's arrays have no bfloat16; name --programs without flower and secagg")
    load = (options.sites, options.weights, options.layers, options.dtype, options.rounds)
    print(f"{options.sites} sites, {options.weights:,} weights in {options.dtype}\n", flush=True)
    print(table(compare([Job(program, *load) for program in options.programs], options.repeats), options.sites))


if __name__ == "__main__":
    main()
