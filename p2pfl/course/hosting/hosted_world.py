"""A simulated world whose nodes get into their run as hosts do: through the enrolment, and with real run folders."""

import asyncio
import shutil
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

from p2pfl.compute.job import Compute
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.hosting.enrolment import Enrolled, Enrolment
from p2pfl.course.hosting.node_process.contact import remembered
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.running import run_roles
from p2pfl.errors import RunReplaced
from p2pfl.journal.disk import Disk, Folder
from p2pfl.link.memory.network import MemoryTransport
from p2pfl.node.membership import Member, Membership
from p2pfl.node.node import Node
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.register import name_of
from p2pfl.sim.world import Observer, Seat, World
from p2pfl.terminal.console import Display

__all__ = ["HostedWorld"]


_HUB = 0
_VERSIONS = 1000  # of a node's record in one life; a host takes them from its clock


class _BlockingThreads(ThreadPoolExecutor):
    """Ends each job before the loop goes on. Jobs read and write real files, and must not race for them."""

    def submit[**ArgumentsP, ResultT](
        self, fn: Callable[ArgumentsP, ResultT], /, *args: ArgumentsP.args, **kwargs: ArgumentsP.kwargs
    ) -> Future[ResultT]:
        job = super().submit(fn, *args, **kwargs)
        wait([job])
        return job


@dataclass(frozen=True, slots=True)
class _RunFolderDisk:
    """A Disk whose files lie where the enrolment finds them. `disk` decides when and whether a write succeeds."""

    disk: SimulatedDisk
    folder: Folder

    async def write(self, name: str, *content: bytes | memoryview) -> None:
        await self.disk.write(name, *content)
        (self.folder.path / name).write_bytes(b"".join(content))  # no kill falls into this, so it needs no sync

    async def overwrite(self, name: str, *content: bytes | memoryview, durable: bool = True) -> None:
        await self.disk.overwrite(name, *content, durable=durable)
        (self.folder.path / name).write_bytes(b"".join(content))

    def read(self, name: str) -> bytes | memoryview | None:
        return self.folder.read(name)

    def names(self) -> Iterable[str]:
        return sorted(self.folder.names())

    async def delete(self, name: str) -> None:
        await self.disk.delete(name)
        await self.folder.delete(name)


@dataclass(slots=True)
class HostedWorld(World):
    """Seat 0 has a course file, and the others have its address.

    The hosts enrol in a small course with the seats of this world. They then run the roles of `roles_in` in its place.
    """

    begins_at: ClassVar[float] = 10.0  # after the first enrolments
    roles_in: Callable[[int, Compute, Disk, str], Sequence[object]] = field(kw_only=True)
    """Makes the roles of a seat once it is enrolled, with its disk and the name of its run."""
    _folder: Path = field(init=False)
    _runs: count[int] = field(default_factory=count, init=False)  # numbers the runs that the hub begins

    async def run(self, observe: Observer) -> None:
        asyncio.get_running_loop().set_default_executor(_BlockingThreads())
        with TemporaryDirectory(prefix="p2pfl-fuzz-", ignore_cleanup_errors=True) as folder:
            self._folder = Path(folder)
            await World.run(self, observe)

    def lose_folder(self, number: int) -> None:
        World.lose_folder(self, number)
        with suppress(FileNotFoundError):  # it has not got far since the last loss
            shutil.rmtree(self._options(number).runs)

    def _course(self) -> Config[Any]:
        course = {"name": "fedavg", "coordinator": "elect" if self.elects else "fixed", "server_trains": self.elects}
        small = {"model": {"name": "logistic"}, "data": {"subsample": 0.1}}
        return from_mapping({"course": course, "topology": {"n": self.n}, **small})

    def _options(self, number: int) -> NodeOptions:
        runs, ledgers = self._folder / f"runs-{number}", self._folder / f"privacy-{number}"
        peers = () if number == _HUB else (self.peer_id(_HUB),)
        name = name_of(number)
        # A simulated host has nobody to hide from, and its share of the digits may be small.
        return NodeOptions(
            runs=runs, privacy_ledgers=ledgers, name=name, seat=number, peers=peers, unmasked=True, min_rows=1
        )

    def _node(
        self, number: int, life: int, transport: MemoryTransport, roles: tuple[object, ...]
    ) -> tuple[Node, float]:
        options, own = self._options(number), transport.peer_id
        members = Membership(Member(own, options.name, version=life * _VERSIONS), restarted=False)
        node = Node(transport=transport, listen=own, peers=options.peers, members=members, settings=self.settings)
        node.dispatch.expecting = True
        return node, 0.0

    async def _live(self, seat: Seat) -> None:
        """Run the command of a host, and again if its run is replaced."""
        try:
            await self._command(seat)
            seat.through = not self._ending
            await seat.node.stop()
        except RunReplaced:
            await seat.node.stop()
            if not self._ending:
                await self._start(seat.tap.seat)
        except Exception:  # as in any world, errors of killed nodes are ignored, and those of a stopped enrolment
            if not seat.tap.over and (seat.roles or not self._ending):
                raise

    async def _command(self, seat: Seat) -> None:
        number, node = seat.tap.seat, seat.node
        options, display = self._options(number), Display(as_json=False, total=1, quiet=True)
        for address, owner in remembered(options.runs, node.id, peers=options.peers).items():
            node.dialler.want_address(address, heard=True, owner=owner)
        enrolment = Enrolment(node, options, self._course() if number == _HUB else None, LocalData(""), display)
        enrolment.founder.name_run = lambda: f"trial-{next(self._runs)}"
        async with enrolment.unless_outvoted():
            enrolled = await enrolment.enrol()
            try:
                await self._await_start(node, enrolled)
                node.dispatch.barred = ()  # by the terms of a course whose roles do not run
                kept = enrolled.kept
                disk = _RunFolderDisk(self.disks[number], Folder(kept.folder.path))
                seat.roles = tuple(self.roles_in(number, seat.device, disk, kept.mark.run))
                await run_roles(node, kept, display, (enrolled.courier, *seat.roles))
            finally:
                enrolled.close()

    async def _await_start(self, node: Node, enrolled: Enrolled) -> None:
        """Let all first nodes take their seats before any fault. A closed course would otherwise never begin."""
        if (early := self.begins_at - asyncio.get_running_loop().time()) > 0:
            if enrolled.courier not in node.roles:
                node.add(enrolled.courier)
            mark = enrolled.kept.mark
            await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
            await asyncio.sleep(early)
