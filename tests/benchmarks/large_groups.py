"""Simulates large groups, where keys, shares and signatures are most of the work.

`rounds`: masked rounds of a tiny model in a course. It prints what the busiest peer, the median peer and all together
send in the second round, and its virtual seconds. All peers have 100 Mbit/s and a latency of 50 ms.

`group`: the members of a `Group` start together, join, and make a masked mean by slices. They are tasks of one process
on virtual time, with real signatures. It prints the work of all together, and the peak memory of the process.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import dataclass

from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import from_mapping
from p2pfl.app.simulation.run import simulate
from p2pfl.compute.inline import Inline
from p2pfl.node.node import Node
from p2pfl.sim.report import Round
from tests.benchmarks.large_steps import NUMBERS, joining_and_step
from tests.benchmarks.simulation.processes import peak_bytes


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", nargs="?", choices=["rounds", "group"], default="rounds")
    parser.add_argument("--peers", type=int, nargs="+", default=[8, 32, 128])
    options = parser.parse_args()
    {"rounds": print_rounds, "group": print_group}[options.study](options.peers)


if __name__ == "__main__":
    main()
