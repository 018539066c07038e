"""What it costs to add up in secret: `python -m tests.benchmarks.masking`.

Masks of one client, against the raw cost of the same streams, generated and added; target: 1.3 times. A whole
round of a hundred clients, training excluded, against a plain one; target: 2.5 times. On hosts clients work side by
side, so that a round takes what the server does and what one client does: here they have two processes, are linked
by encrypted WebSockets, and keep journals, as all nodes on hosts do. Clients that share a processor keep each other
waiting for seconds, in which idle links would ping; that goes by the clock, and is turned off. In one simulation, where
links cost nothing and all take turns, it is told beside it what the streams of masks alone take.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import torch
import uvloop

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.compute.job import FitJob
from p2pfl.crypto.aead import aes_available
from p2pfl.crypto.drg import SEED_BYTES
from p2pfl.crypto.masks import CHUNK_ENTRIES, SPARE_BYTES, Binding, MaskStream, agree, public_of
from p2pfl.data.specs import PartitionSpec
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.ledger import Ledger
from p2pfl.learn.specs import ModelSpec
from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import Event, RoundEnded
from p2pfl.node.node import Node
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.secure_settings import CONSISTENT, SecAggSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sums.protocols.secagg_masks import SeededMask, masking
from p2pfl.sums.thresholds import Resilience, plan
from p2pfl.topology.families import build
from p2pfl.wire.session import SessionLimits
from tests.rounds.kit import Played

NEIGHBOURS = 19
BINDING = Binding(bytes(32), "model", "schema", "aegis256" if aes_available() else "chacha20")
UNPINGED = NodeSettings(SessionLimits(silence_seconds=3600.0))
FORK = multiprocessing.get_context("fork")


def seconds(work: Callable[[], object]) -> float:
    """Of this process, which does it all on one thread."""
    began = time.process_time()
    work()
    return time.process_time() - began


def raw(words: np.ndarray, seeds: list[bytes]) -> None:
    """Streams from seeds that are there already, and their sum."""
    streams = [MaskStream(seed, BINDING) for seed in seeds]
    space = memoryview(bytearray(CHUNK_ENTRIES * words.itemsize + SPARE_BYTES))
    for start in range(0, len(words), CHUNK_ENTRIES):
        chunk = words[start : start + CHUNK_ENTRIES]
        drawn = np.frombuffer(space, words.dtype, len(chunk))
        for stream in streams:
            stream.draw(start // CHUNK_ENTRIES, chunk.nbytes, space)
            np.add(chunk, drawn, out=chunk)


def masked(words: np.ndarray, own: bytes, others: list[bytes]) -> None:
    """All that a client does for its masks: agree on keys, generate, add."""
    masks = [
        SeededMask(own, True),
        *(SeededMask(agree(own, other), bool(index % 2)) for index, other in enumerate(others)),
    ]
    list(masking(words, masks, BINDING))


def of_masks(entries: int, repeats: int) -> list[tuple[str, str]]:
    words = np.zeros(entries, dtype="<u4")
    seeds = [bytes([index]) * SEED_BYTES for index in range(NEIGHBOURS + 1)]
    others = [public_of(seed) for seed in seeds[1:]]
    pairs = [
        (seconds(lambda: raw(words, seeds)), seconds(lambda: masked(words, seeds[0], others))) for _ in range(repeats)
    ]
    bare, ours = (statistics.median(column) for column in zip(*pairs, strict=True))
    ratio = statistics.median(mine / theirs for theirs, mine in pairs)
    return [
        (f"streams for {entries} entries, {NEIGHBOURS + 1} masks, ms", f"{1000 * bare:.1f}"),
        ("masks of a client, ms", f"{1000 * ours:.1f}"),
        ("masks / streams (target 1.3)", f"{ratio:.2f}"),
    ]


class Idle:
    """Learns nothing, and says what takes no time: another model than it was given, for each client."""

    parallel = 1

    async def run(self, job: Any) -> Any:
        (result,) = await self.run_all([job])
        return result

    async def run_all(self, jobs: list[Any]) -> list[Any]:
        return [FitResult(job.params + 1e-3, 8, 1.0, 1) if isinstance(job, FitJob) else job() for job in jobs]

    async def close(self) -> None:
        return None


def on_hosts(played: Played) -> float:
    """Processor time of the server and of one client in a round, over encrypted WebSockets."""
    here, there = FORK.Pipe()
    with tempfile.TemporaryDirectory() as home:
        others = FORK.Process(target=lambda: uvloop.run(clients_of(played, there.recv(), Path(home))))
        others.start()
        assert others.pid is not None, "it has been started"
        rounds = Rounds(others.pid, played.topology.n - 1)
        uvloop.run(coordinator_of(played, here, rounds, Path(home)))
        others.join()
    return rounds.median


def roles_of(played: Played, seat: int, home: Path) -> Sequence[object]:
    """What a host plays: with a journal, in which it keeps what a crash must not take."""
    folder = home / str(seat)
    folder.mkdir()
    journal = Journal(Folder(folder), "run", Ledger(folder))
    place = SeatContext(seat, played.topology, played.learner(seat), played.settings, journal=journal)
    return played.course.play(place)


class Rounds:
    """Reads the clocks of both processes whenever a round ends."""

    def __init__(self, others: int, clients: int) -> None:
        self._clock = (~others << 3) | 2  # of all that this process has computed, as Linux numbers such clocks
        self._clients = clients
        self._ends: list[float] = []

    def push(self, event: Event) -> None:
        if isinstance(event, RoundEnded):
            self._ends.append(time.process_time() + time.clock_gettime(self._clock) / self._clients)

    def finish(self) -> None:
        return None

    @property
    def median(self) -> float:
        """Of all rounds but the first, in which links are made."""
        return statistics.median(end - begin for begin, end in pairwise(self._ends))


async def coordinator_of(played: Played, pipe: Connection, rounds: Rounds, home: Path) -> None:
    async with Node(*roles_of(played, 0, home), listen="127.0.0.1:0", seat=0, settings=UNPINGED) as node:
        node.observe(rounds)
        pipe.send(node.addresses)
        await node.run()


async def clients_of(played: Played, addresses: tuple[str, ...], home: Path) -> None:
    logging.getLogger("p2pfl.events").setLevel(logging.ERROR)  # they go on dialling when their server has left
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for seat in range(1, played.topology.n):
            client = Node(*roles_of(played, seat, home), peers=addresses, seat=seat, settings=UNPINGED)
            group.create_task((await stack.enter_async_context(client)).run())


def of_round(clients: int, hidden: int, rounds: int) -> list[tuple[str, str]]:
    settings = FedAvgSettings(evaluate="none")
    split = PartitionSpec("bootstrap", examples_per_client=8)
    model = ModelSpec("mlp", hidden=(hidden,))
    plain = Played(FEDAVG, settings, build("star", clients + 1), model_spec=model, split=split, compute=Idle())
    spec = SecAggSpec(most_examples=8)
    chosen = plan(clients, Resilience(spec.adversaries, spec.dropouts, active=True))
    secret = replace(plain, settings=replace(settings, privacy=CONSISTENT, secagg=spec), events=[])
    curious = replace(plain, settings=replace(settings, privacy="secagg", secagg=spec), events=[])
    kinds = (plain, curious, secret)

    def lasting(played: Played, count: int) -> Played:
        return replace(played, settings=replace(played.settings, rounds=count), events=[])

    def simulated(played: Played) -> float:
        """What one more round costs: links are made, and ended, once."""
        return (seconds(lasting(played, 1 + rounds).play) - seconds(lasting(played, 1).play)) / rounds

    times = [[simulated(each) for each in kinds] for _ in range(3)]
    apart = [[on_hosts(lasting(each, 1 + rounds)) for each in kinds] for _ in range(5)]
    masks = clients * (chosen.degree + 2)  # each client's own, which is taken away again, and one for each neighbour
    words = np.zeros(plain.model.layout.numel, dtype="<u4")
    streams = masks / 20 * statistics.median(seconds(lambda: raw(words, [bytes(SEED_BYTES)] * 20)) for _ in range(9))
    bare, simple, ours = (statistics.median(column) for column in zip(*times, strict=True))
    own, others, active = (statistics.median(column) for column in zip(*apart, strict=True))
    numel = plain.model.layout.numel
    return [
        (f"on hosts: plain round, {clients} clients, {numel} numbers, ms", f"{1000 * own:.0f}"),
        ("secagg / plain (target 2.5)", f"{others / own:.2f}"),
        ("secagg+consistency / plain (target 2.5)", f"{active / own:.2f}"),
        ("in one simulation: plain round, ms", f"{1000 * bare:.0f}"),
        ("secagg / plain", f"{simple / bare:.2f}"),
        (f"secagg+consistency / plain, {chosen.degree} neighbours", f"{ours / bare:.2f}"),
        (f"streams of its {masks} masks alone / plain", f"{streams / bare:.2f}"),
    ]


def main(arguments: list[str] | None = None) -> list[tuple[str, str]]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--hidden", type=int, default=1333, help="of a model of 75 numbers for each")
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    return [*of_masks(options.entries, options.repeats), *of_round(options.clients, options.hidden, options.rounds)]


if __name__ == "__main__":
    for label, value in main():
        print(f"{label:56} {value:>10}")
