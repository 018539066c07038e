"""Rounds of federated averaging with a model of gigabytes: `python -m tests.benchmarks.large [--gib 2] [--clients 1]`.

Each node is a process on this host and asks its peers for a sign of life every 50 ms. What is told of each node: the
longest wait for such an answer, how late its event loop was at worst, and the most memory that it had, in models. That
is counted twice: all that was resident, and its own part, without cached files that the system can drop (Linux only,
sampled every 5 ms). As on a host, the initial weights are such a file. Python and torch themselves are not counted.

A client trains by adding 1 to each weight, so that the result is known, and so that memory and time are those of
p2pfl alone. Every round is committed to a journal in a temporary folder, which is read at the end, as at a restart.
"""

import argparse
import asyncio
import multiprocessing
import resource
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import uvloop

from p2pfl.compute.inline import Inline
from p2pfl.crypto.identity import Identity
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import P2pflError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.learn.memory import beside, empty
from p2pfl.learn.model_building import build_model
from p2pfl.learn.params import Entry, Layout
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.train import FitResult
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.diagnostics.loop_lag import LoopLag
from p2pfl.node.events import Event, RoundEnded, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.wire.message import Message, Request

GIB = 1 << 30
PING_SECONDS = 0.05


class Alive(Message):
    """The answer to Ping."""


class Ping(Request[Alive]):
    """Are you there?"""


class Pinging:
    """Answers pings, and notes how long the peers take to answer its own."""

    longest_seconds = 0.0

    @Ping.handler
    async def answer(self, ask: Ping, peer: Peer) -> Alive:
        return Alive()

    async def watch(self, node: Node) -> None:
        while True:
            for peer in node.peers:
                began = time.perf_counter()
                with suppress(P2pflError):  # the peer has finished
                    await peer.ask(Ping())
                    self.longest_seconds = max(self.longest_seconds, time.perf_counter() - began)
            await asyncio.sleep(PING_SECONDS)


class Adding(Inline):
    """Training that adds 1 to each weight, on a thread."""

    async def run(self, job: Any) -> Any:
        added = await asyncio.to_thread(lambda: torch.add(job.params, 1, out=beside(job.params)))
        return FitResult(added, 1, 0.0, 1)


@dataclass(frozen=True)
class Told:
    """The report of a node at its end."""

    name: str
    longest_ping: float
    longest_lag: float
    models: float  # the most memory that it took
    own: float  # the same without cached files
    right: bool  # whether the model is what it must be
    trouble: tuple[str, ...]


def learner(seat: int, numel: int, wire: str) -> Learner:
    """A learner whose model is one vector of zeros."""
    data = load_dataset(DataSpec(subsample=0.1), 0)
    small = build_model(ModelSpec("logistic", wire=wire), data, 0)
    layout = Layout((Entry(small.layout.entries[0].name, (numel,), (1,), 0),), numel, 1)
    model = replace(small, layout=layout, initial=empty(numel).fill_(0), _tensors=[torch.empty(0)])
    return Learner(seat, 0, model, TrainSpec(), Adding(), data.train)


async def play(seat: int, options: argparse.Namespace, runs: Path, door: Connection) -> Told:
    """One node from start to end. The server, at seat 0, tells its address through `door`; a client reads it there."""
    numel, rounds, clients = int(options.gib * GIB) // 4, options.rounds, options.clients
    learner(seat, 1, options.wire)  # loads the libraries
    before, own = peak(), OwnMemory()
    mine, pinging = learner(seat, numel, options.wire), Pinging()
    folder = runs / str(seat)
    folder.mkdir()
    mine.model.move_to_disk(folder)
    journal = Journal(Folder(folder), "large")
    transport = WebSocketTransport(Identity.generate(), trust=Open())
    if seat:
        role: Any = Trainer(mine, 0, journal)
        node = Node(role, pinging, transport=transport, seat=seat, name=f"client {seat}", peers=door.recv())
    else:
        settings = FedAvgSettings(rounds=rounds, evaluate="none")
        role = Server(mine, settings, range(1, clients + 1), journal=journal)
        node = Node(role, pinging, transport=transport, seat=0, name="server", listen="127.0.0.1:0")
    noted = Noted()
    node.observe(noted)
    async with node:
        if not seat:
            for _ in range(clients):
                door.send(node.addresses)
        watching = asyncio.create_task(pinging.watch(node))
        with LoopLag(0.01, 3600) as lag:
            await node.run()
            taken = (peak() - before) / (4 * numel), own.most / (4 * numel)
            last = await asyncio.to_thread(journal.last)
            late = lag.longest()
        watching.cancel()
    found = torch.aminmax(role.params)
    right = float(found.min) == float(found.max) == rounds and last is not None and last.rounds == rounds
    return Told(node.name, pinging.longest_seconds, late, *taken, right, tuple(noted.trouble))


class Noted:
    """The failures of a node. The end of each round is printed."""

    def __init__(self) -> None:
        self.trouble: list[str] = []

    def push(self, event: Event) -> None:
        if isinstance(event, Trouble):
            self.trouble.append(str(event))
        elif isinstance(event, RoundEnded):
            print(event, flush=True)

    def finish(self) -> None:
        pass


class OwnMemory:
    """The most bytes that this process has taken from now on, without cached files. NaN on other systems than Linux."""

    def __init__(self) -> None:
        self.most = float("nan")
        if sys.platform == "linux":
            self.most = 0
            threading.Thread(target=self._watch, args=(self._now(),), daemon=True).start()

    def _now(self) -> int:
        _, resident, files = map(int, Path("/proc/self/statm").read_text().split()[:3])
        return (resident - files) * resource.getpagesize()

    def _watch(self, before: int) -> None:
        while True:
            self.most = max(self.most, self._now() - before)
            time.sleep(0.005)


def peak() -> int:
    """Bytes of memory that this process has had at most."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def serve(seat: int, options: argparse.Namespace, runs: Path, door: Connection, told: Connection) -> None:
    torch.set_num_threads(1)
    told.send(uvloop.run(play(seat, options, runs, door)))


def main() -> int:
    """The exit code: 1 if a model is wrong, or if something went wrong on the way to it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=float, default=2.0, help="of the model")
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--wire", choices=("float32", "bfloat16"), default="float32")
    options = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="p2pfl-large-") as folder:
        inside, outside = context.Pipe()
        began, ends = time.perf_counter(), []
        for seat in range(options.clients + 1):
            told, telling = context.Pipe(duplex=False)
            door = outside if seat else inside
            arguments = (seat, options, Path(folder), door, telling)
            context.Process(target=serve, args=arguments, daemon=True).start()
            telling.close()  # so that the end of the process is the end of what it tells
            ends.append(told)
        found: list[Told] = [told.recv() for told in ends]
        seconds = time.perf_counter() - began
    print(f"{options.gib:g} GiB, {options.rounds} rounds, {options.clients} clients: {seconds:.1f} s")
    print(f"{'':10} {'ping, s':>8} {'lag, s':>8} {'resident, models':>17} {'own, models':>12}  result")
    for each in found:
        result = "as it must be" if each.right else "WRONG"
        memory = f"{each.models:17.2f} {each.own:12.2f}"
        print(f"{each.name:10} {each.longest_ping:8.2f} {each.longest_lag:8.2f} {memory}  {result}")
        for trouble in each.trouble:
            print(f"  {trouble}")
    return int(not all(each.right and not each.trouble for each in found))


if __name__ == "__main__":
    sys.exit(main())
