"""Simulates large groups, where keys, shares and signatures are most of the work.

`rounds`: masked rounds of a tiny model in a course. It prints what the busiest peer, the median peer and all together
send in the second round, and its virtual seconds. All peers have 100 Mbit/s and a latency of 50 ms.

`group`: the members of a `Group` start together, join, and make a masked mean by slices. They are tasks of one process
on virtual time, with real signatures. It prints the work of all together, and the peak memory of the process.

`peers` and `star`: `p2pfl.simulate` runs a function that makes three masked rounds of a tiny numpy model. It prints the
CPU time of all members together for each phase, and the peak memory of the process.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.node.node import Node
from p2pfl.sim.report import Round
from tests.benchmarks.large_steps import NUMBERS, joining_and_step
from tests.benchmarks.simulation.processes import peak_bytes

_ROUNDS = 3
TOPOLOGIES = {"peers": {}, "star": {"topology.family": "star"}}


@dataclass(frozen=True, slots=True)
class Load:
    """The bytes that each peer sends in one round."""

    sent: list[int]
    seconds: float

    @property
    def skew(self) -> float:
        """The bytes of the busiest peer over those of the median peer."""
        return max(self.sent) / statistics.median(self.sent)


def load(peers: int) -> Load:
    """Counts from the end of the first round to the end of the second, so without the start and the end of the run."""
    course = {"name": "fedavg", "rounds": 2, "server_trains": True, "evaluate": "none"}
    setup = prepare(
        from_mapping(
            {
                "course": course | {"coordinator": "elect", "privacy": "secagg+consistency"},
                "topology": {"n": peers},
                "partition": {"scheme": "bootstrap", "examples_per_client": 4},
                "model": {"name": "logistic"},
                "network": {"latency_ms": 50, "uplink_mbps": 100, "downlink_mbps": 100, "coordinator_mbps": 100},
            }
        )
    )
    nodes: list[Node] = []
    counts: list[list[int]] = []

    def count(_: Round) -> None:
        counts.append([node.statistics().bytes_sent for node in nodes])

    first, second = simulate(setup, Inline(), count, made=lambda seat: nodes.append(seat.node)).rounds
    assert first.participants == second.participants == peers, "an update is missing"
    sent = [after - before for before, after in zip(*counts, strict=True)]
    return Load(sent, second.virtual_seconds - first.virtual_seconds)


class Phases(NamedTuple):
    """The work of all members together. A phase ends once the last member has left it."""

    start: float
    round: float
    """The mean of all rounds."""
    end: float


def script_phases(members: int, topology: str, read: Callable[[], float] = time.process_time) -> Phases:
    """`read`: gives the work of this process so far."""
    readings: dict[str, float] = {}

    def script() -> None:
        model = {"w": np.zeros(4, np.float32)}
        with p2pfl.Group() as group:
            for round in group.rounds(model, _ROUNDS):
                if round.number == 1:
                    readings["started"] = read()
                model["w"] += 1
                round.average()
                readings["averaged"] = read()
                assert len(group.contributors) == members, "an update is missing"
        assert np.allclose(model["w"], _ROUNDS, atol=0.01), "the model is wrong"

    began = read()
    p2pfl.simulate(script, nodes=members, settings=TOPOLOGIES[topology])
    started, averaged = readings["started"], readings["averaged"]
    return Phases(started - began, (averaged - started) / _ROUNDS, read() - averaged)


def print_rounds(sizes: list[int]) -> None:
    print("| peers | busiest, kB | median, kB | busiest / median | all, MB | seconds |")
    for peers in sizes:
        found = load(peers)
        sent = f"{max(found.sent) / 1e3:.0f} | {statistics.median(found.sent) / 1e3:.0f} | {found.skew:.1f}"
        print(f"| {peers} | {sent} | {sum(found.sent) / 1e6:.2f} | {found.seconds:.2f} |", flush=True)


def print_group(sizes: list[int]) -> None:
    columns = "checks | messages | MB | CPU s"
    print(f"| members | joining: {columns} | a mean of {NUMBERS} numbers: {columns} | peak MB |")
    for members in sorted(sizes):  # since the peak is that of all sizes so far
        cells = [
            f"{work.signature_checks} | {work.messages} | {work.bytes / 1e6:.0f} | {work.cpu_seconds:.1f}"
            for work in joining_and_step(members)
        ]
        print(f"| {members} | {' | '.join(cells)} | {peak_bytes() / 1e6:.0f} |", flush=True)


def print_script(topology: str, sizes: list[int]) -> None:
    script_phases(3, topology)  # so that imports count for no size
    print("| members | start, CPU s | a round, CPU s | end, CPU s | peak MB |")
    for members in sorted(sizes):  # since the peak is that of all sizes so far
        cells = " | ".join(f"{seconds:.1f}" for seconds in script_phases(members, topology))
        print(f"| {members} | {cells} | {peak_bytes() / 1e6:.0f} |", flush=True)


def main() -> None:
    studies = {"rounds": print_rounds, "group": print_group}
    studies |= {topology: partial(print_script, topology) for topology in TOPOLOGIES}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", nargs="?", choices=studies, default="rounds")
    parser.add_argument("--peers", type=int, nargs="+", default=[8, 32, 128])
    options = parser.parse_args()
    studies[options.study](options.peers)


if __name__ == "__main__":
    main()
