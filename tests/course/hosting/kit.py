"""Sites with real identities in one process, on virtual time."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from torch import Tensor

from p2pfl.compute.inline import Inline
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.hosting.enrolment import Enrolled, Enrolment
from p2pfl.course.hosting.joining.offers import CourseText, ask_hub
from p2pfl.course.hosting.joining.seats import OwnSeat
from p2pfl.course.hosting.joining.steps import Offered
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.learn.training.per_seat import HostTrain
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.terminal.console import Display
from tests.node.kit import QUIET


def patients(file: Path, rows: int = 60, **columns: list[str]) -> str:
    """Write a table with an age, a pressure and a diagnosis. `columns`: more or other columns, by name."""
    draw = random.Random(file.name)
    usual = {
        "age": [str(draw.randint(20, 90)) for _ in range(rows)],
        "pressure": [str(draw.randint(100, 190)) for _ in range(rows)],
        "diagnosis": [("ill", "well")[row % 2] for row in range(rows)],
    }
    table = usual | columns
    file.write_text("\n".join(map(",".join, (table, *zip(*table.values(), strict=True)))) + "\n")
    return str(file)


def image_folder(folder: Path, classes: Iterable[str], images: int = 14) -> str:
    """Write small images into a sub-folder for each class. The name of a class decides their brightness."""
    from PIL import Image

    for name in classes:
        (folder / name).mkdir(parents=True)
        for number in range(images):
            Image.new("L", (4, 4), random.Random(name).randrange(200) + number).save(folder / name / f"{number}.png")
    return str(folder)


def course(source: str = "digits", **tables: dict[str, Any]) -> Config[Any]:
    """A course of four nodes, on digits or on tables of the sites' own. `tables` add to its settings."""
    usual: dict[str, Any] = {"course": {"name": "fedavg"}, "topology": {"n": 4}, "data": {"subsample": 0.2}}
    if source != "digits":
        usual |= {"data": {"source": source, "label": "diagnosis"}, "partition": {"scheme": "own"}}
    return from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


class Sites:
    """The node called hub has the course file. A name keeps its identity and its folders over restarts."""

    def __init__(self, base: Path, config: Config[Any], **policy: Any) -> None:
        """`policy`: rules of all sites, such as `min_rows` for a test with few rows."""
        self.policy = policy
        self.base, self.config, self.network = base, config, MemoryNetwork()
        self.listens = True
        self.unmasked = True  # whether all sites accept a plain course; most tests are not about privacy
        self.lines: dict[str, list[str]] = {}
        self._signers: dict[str, IdentitySigner] = {}
        self._founding: dict[str, asyncio.Task[Enrolled]] = {}
        self._open: dict[str, Enrolled] = {}

    @asynccontextmanager
    async def node(self, name: str, *roles: object, peers: tuple[str, ...] = ("hub",)) -> AsyncIterator[Node]:
        signer = self._signers.setdefault(name, IdentitySigner(Identity.generate()))
        transport = self.network.transport(signer.peer_id, signer=signer)
        peers = () if name == "hub" else peers
        listen = name if self.listens else ()
        node = Node(*roles, transport=transport, name=name, listen=listen, peers=peers, settings=QUIET)
        node.dispatch.expecting = True
        try:
            async with node:
                try:
                    yield node
                finally:
                    if (task := self._founding.pop(name, None)) is not None:
                        task.cancel()
                        await asyncio.wait([task])
        finally:
            if (enrolled := self._open.pop(name, None)) is not None:
                enrolled.close()

    def enrolment(self, node: Node, data: str | LocalData = "", **options: Any) -> Enrolment:
        name = node.name
        own = {"runs": self.base / name, "privacy_ledgers": self.base / name / "ledgers", "name": name}
        display = Display(as_json=False, total=1)
        display.line = self.lines.setdefault(name, []).append
        peers = () if name == "hub" else ("hub",)
        given = NodeOptions(**{**own, "unmasked": self.unmasked, "peers": peers, **self.policy, **options})
        local = LocalData(data) if isinstance(data, str) else data
        return Enrolment(node, given, self.config if name == "hub" else None, local, display)

    async def enrol(self, node: Node, data: str = "", *, serves: bool = True, **options: Any) -> Enrolled:
        """`serves`: whether the node passes the course on as it should."""
        enrolled = self._open[node.name] = await self.enrolment(node, data, **options).enrol()
        node.add(*([enrolled.courier] if serves and enrolled.courier not in node.roles else []))
        mark = enrolled.kept.mark
        await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
        return enrolled

    async def found(self, hub: Node, **options: Any) -> asyncio.Task[Enrolled]:
        """Start the hub, and return once it offers its course. It may still wait for the sites' data."""
        task = self._founding[hub.name] = asyncio.create_task(self.enrol(hub, **options))
        while hub.members.own.seat is None and not task.done():
            await asyncio.wait([task], timeout=0.01)
        if task.done():
            task.result()
        return task


async def take_seat(node: Node, course: CourseText, train: HostTrain | None = None) -> OwnSeat:
    """Ask the hub for a seat, without any check of the course."""
    accepted = Offered(course).accept(())
    answer = await ask_hub(node, course.hub, accepted.seat_request(node.name, None, train or {}))
    return accepted.seated(answer, node.transport.signer).own


async def played(sites: Sites, files: Mapping[int, str], **options: Any) -> dict[int, Tensor]:
    """Run the course on hosts, and return the final models by seat. `files`: the data of each seat but the hub's."""

    async def play(node: Node, enrolling: Awaitable[Enrolled]) -> Tensor:
        enrolled = await enrolling
        roles = enrolled.setup.roles(enrolled.kept.mark.seat, Inline(), journal=enrolled.kept.journal)
        node.add(*roles)
        node.dispatch.expecting = False
        await node.run()
        return [role.params for role in roles if isinstance(role, HoldsModel)][-1]

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        hub = await stack.enter_async_context(sites.node("hub"))
        tasks = {0: group.create_task(play(hub, await sites.found(hub)))}
        for seat, file in files.items():
            node = await stack.enter_async_context(sites.node(f"site{seat}"))
            tasks[seat] = group.create_task(play(node, sites.enrol(node, file, seat=seat, **options)))
    return {seat: task.result() for seat, task in tasks.items()}
