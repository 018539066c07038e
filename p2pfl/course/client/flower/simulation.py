"""Runs a whole Flower app in one process, with the roles of hosts over links in memory."""

import secrets
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from typing import Any

from p2pfl.compute.daemons import Daemons
from p2pfl.course.client.flower.course import AppCourse, run_id_of
from p2pfl.course.client.flower.project import Setting
from p2pfl.course.client.flower.roles import AppClient, AppServer
from p2pfl.course.progress.round_counts import only_counts_round
from p2pfl.course.progress.words import measured
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.host.monitoring.words import round_of
from p2pfl.learn.seeded import branching
from p2pfl.link.base import LinkLimits
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Event, Observer, RoundEnded, Trouble
from p2pfl.node.node import Node
from p2pfl.sim.register import Register
from p2pfl.terminal.console import Display

__all__ = ["simulate_app", "tell_result"]


async def simulate_app(
    apps: tuple[Callable[..., Any], Callable[..., Any]],
    course: AppCourse,
    configs: tuple[Mapping[str, Setting], Mapping[str, Setting]],
    folder: RunFolder,
    display: Display,
) -> None:
    """Run an app to its end. The clients take turns on one thread. Raises CourseError if the app fails.

    `apps`: its ServerApp and its ClientApp; `configs`: its run_config, and the node_config of all clients.
    """
    from p2pfl.course.client.flower.grid import ClientRunner, serve  # noqa: PLC0415 - needs flwr

    (server_app, client_app), (run_config, node_config) = apps, configs
    register, network = Register(course.nodes + 1), MemoryNetwork(limits=LinkLimits(links=course.nodes))
    run_id, began, thread = run_id_of(secrets.token_hex(8)), time.monotonic(), Daemons(1)
    branch, calls = branching(), Counter[int]()

    def isolated(message: Any, context: Any) -> Any:
        """Run the ClientApp with random generators of its own, as in a process of its own."""
        calls[context.node_id] += 1
        with branch(f"{context.node_id}/{calls[context.node_id]}"):
            return client_app(message, context)

    def node_in(seat: int, *roles: object) -> Node:
        members = register.membership(seat)
        listen = () if seat == 0 else members.own.addresses
        return Node(*roles, transport=network.transport(members.own.id), listen=listen, members=members)

    async with AsyncExitStack() as running:
        running.callback(thread.shutdown, wait=False)
        for seat in range(1, course.nodes + 1):
            context = {"run_config": run_config, "node_config": course.node_config(seat, node_config)}
            client = AppClient(ClientRunner(isolated, run_id, seat, context), thread)
            await running.enter_async_context(node_in(seat, client))
        node = await running.enter_async_context(node_in(0))
        node.observe(recording := _Recording(folder, display, course.rounds))
        await node.meet(range(1, course.nodes + 1))
        await serve(server_app, AppServer(node, course.nodes), run_id, run_config)
    tell_result(folder, display, {"metrics": recording.metrics, "seconds": time.monotonic() - began})


def tell_result(folder: RunFolder, display: Display, results: dict[str, object]) -> None:
    """Write report.json, and print it. The app saves its model itself."""
    folder.report(results)
    display.row("report", **results, folder=str(folder.path))
    if isinstance(metrics := results["metrics"], Mapping) and metrics:
        display.line(f"result: {measured(metrics)}")
    display.line(f"run folder {folder.path}")


@dataclass(slots=True, eq=False)
class _Recording(Observer):
    """Prints the rounds of the server, and writes them to the run folder."""

    folder: RunFolder
    display: Display
    rounds: int
    metrics: dict[str, float] = field(default_factory=dict)

    def push(self, event: Event) -> None:
        if not only_counts_round(event):
            self.folder.log(str(event))
        if isinstance(event, Trouble):
            self.display.line(str(event))
        elif isinstance(event, RoundEnded):
            self.metrics = event.metrics or self.metrics
            self.folder.metrics(**asdict(event), time=round(time.time(), 3))
            self.display.row("round", **asdict(event))
            self.display.line(f"round {round_of(event.round, self.rounds)}  {measured(event.metrics)}".rstrip())
