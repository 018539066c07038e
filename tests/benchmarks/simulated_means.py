"""The simulated groups of masked_means.py. It measures the p2pfl in one folder, and prints the figures as JSON.

The members are tasks of one process, on virtual time and without folders. It uses only names that the release has too.
"""

import argparse
import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

import numpy as np
import torch
from torch import nn

from tests.benchmarks.round_peers import load_p2pfl
from tests.benchmarks.shapes import RandomSteps, entries_of, module_of

MEMBERS = 4
LATENCY_MS = 50
_ROUNDS = 4
_WATCHED_ROUNDS = 8  # in a loop's first rounds, a check of the optimizer would count as training
_MEANS = 30  # of one number, which takes only milliseconds


@dataclass(frozen=True, slots=True)
class RoundCost:
    """The median cost of a round, for all members together."""

    cpu: float
    """Without the training."""
    training: float
    sent: float
    virtual_seconds: float


class Simulation:
    """A group on a `MemoryNetwork`. Its first member notes the counters of all."""

    def __init__(self, members: int, latency_ms: float = 0) -> None:
        self._members = members
        self._latency_ms = latency_ms
        self._nodes: list[Any] = []
        self._trainings: list[float] = []
        self._marks: list[tuple[float, float, float]] = []

    def train(self, training: Callable[[], None]) -> None:
        began = time.process_time()
        training()
        self._trainings.append(time.process_time() - began)

    def end_round(self, seat: int) -> None:
        if seat == 0:
            sent = sum(node.statistics().bytes_sent for node in self._nodes)
            self._marks.append((time.process_time() - sum(self._trainings), sent, asyncio.get_running_loop().time()))

    def run(self, script: Callable[[Any, int], Awaitable[None]], skipped: int = 1) -> RoundCost:
        """`script` gets a member's group and seat. The first `skipped` rounds do not count."""
        from p2pfl import run_virtual

        run_virtual(self._run(script))
        cpu, sent, seconds = np.median(np.diff(self._marks[skipped - 1 :], axis=0), axis=0)
        return RoundCost(cpu, self._members * median(self._trainings[skipped * self._members :] or [0]), sent, seconds)

    async def _run(self, script: Callable[[Any, int], Awaitable[None]]) -> None:
        from p2pfl import Group, MemoryNetwork, Node

        network = MemoryNetwork(seed=1, latency_ms=self._latency_ms)
        names = [f"site{seat}" for seat in range(self._members)]
        self._nodes = [Node(transport=network.transport(), listen=name) for name in names]

        async def member(seat: int) -> None:
            async with self._nodes[seat] as node, Group(node, peers=names) as group:
                await script(group, seat)

        async with asyncio.TaskGroup() as tasks:
            for seat in range(self._members):
                tasks.create_task(member(seat))


def _rounds_of(shape: str, scale: float) -> RoundCost:
    simulation = Simulation(MEMBERS)

    async def script(group: Any, seat: int) -> None:
        model = module_of(shape, scale)
        steps = RandomSteps(model.state_dict().values(), seat, MEMBERS)
        async for round in group.rounds(model, _ROUNDS):
            await asyncio.sleep(0.5)  # so that no member's next mean begins before the mark
            simulation.train(steps.take)
            await round.average(weight=100)
            simulation.end_round(seat)
        steps.check(32)

    return simulation.run(script)


def adapters(options: argparse.Namespace) -> dict[str, float]:
    matrix, lora = (_rounds_of(shape, options.scale) for shape in ("lora_as_matrix", "lora"))
    bits = 8 * lora.sent / MEMBERS / entries_of("lora", options.scale)
    return {"adapter_bits": bits, "adapter_cpu": lora.cpu / matrix.cpu}


def number(options: argparse.Namespace) -> dict[str, float]:
    simulation = Simulation(MEMBERS)

    async def script(group: Any, seat: int) -> None:
        for step in range(_MEANS):
            mean = await group.average(step + seat / 10, weight=1)
            assert abs(mean - step - (MEMBERS - 1) / 20) < 1e-6, f"mean {step} is {mean}"
            simulation.end_round(seat)

    return {"number_cpu": simulation.run(script).cpu / MEMBERS}


def members(options: argparse.Namespace) -> dict[str, float]:
    simulation = Simulation(options.members, LATENCY_MS)

    async def script(group: Any, seat: int) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 128), nn.Dropout(), nn.ReLU(), nn.Linear(128, 10))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        rows = torch.randn(640, 64, generator=torch.Generator().manual_seed(seat))
        labels = rows[:, :10].argmax(1)

        def epoch() -> None:
            for batch in torch.randperm(len(rows)).split(32):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(rows[batch]), labels[batch]).backward()
                optimizer.step()

        async for round in group.rounds(model, _WATCHED_ROUNDS + _ROUNDS):
            simulation.train(epoch)
            await round.average()
            simulation.end_round(seat)

    cost = simulation.run(script, _WATCHED_ROUNDS)
    return {"members_cpu": 1 + cost.cpu / cost.training, "delays": 1000 * cost.virtual_seconds / LATENCY_MS}


PARTS = {part.__name__: part for part in (adapters, number, members)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tree", help="the folder with the p2pfl to measure")
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--scale", type=float, required=True)
    parser.add_argument("--members", type=int, required=True)
    options = parser.parse_args()
    load_p2pfl(options.tree)
    figures = {}
    for part in options.parts:
        figures |= PARTS[part](options)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
