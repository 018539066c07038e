"""Members of a group as tasks of one process, on virtual time."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, ClassVar

import pytest

from p2pfl import Group, Identity, MemoryNetwork, Node, PeerUnreached, Trouble
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.node.events import Note
from p2pfl.peer_protocol.status.notices import ResultIncomplete
from p2pfl.script.loop.last_start import own_runs
from p2pfl.sums.absences.left_out import OWN, store_left_out
from p2pfl.sums.absences.notices import SiteAwaited, SiteWaitEnded
from tests.node.kit import Log

Program = Callable[[Group, int], Awaitable[Any]]
BRIEF = 0.001
"""Any patience ends the wait for the listed hosts, and this one is shorter than every other wait."""
consenting = pytest.mark.usefixtures("consent")
"""For a test of going on without a site: all its hosts may be left out."""
short_of_hosts = pytest.mark.usefixtures("brief_patience")
"""For a test whose run begins without a listed host."""


async def all_of(*works: Coroutine[Any, Any, Any], seconds: float = 60) -> list[Any]:
    """Run programs side by side, and return their results."""
    async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in works]
    return [task.result() for task in tasks]


async def until(condition, seconds=300):
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def once(monkeypatch, owner, name, fault):
    """Await `fault` in place of the next call of a method."""
    real = getattr(owner, name)

    async def replaced(*args):
        monkeypatch.setattr(owner, name, real)
        return await fault(lambda: real(*args))

    monkeypatch.setattr(owner, name, replaced)


def as_after_a_kill() -> None:
    """Let the next start count as a new process whose last one was killed, so that it may resume a finished run."""
    own_runs.clear()


class Hosts:
    """Host number n listens at `host{n}`. With a folder, it keeps its identity and its state over restarts.

    Identities, secrets and random names follow from `seed`, so a run repeats. Pass `may_be_left_out=True`, here or to
    `start`, where a test is about going on without a site. Each start is `as_after_a_kill`.
    """

    defaults: ClassVar[dict[str, Any]] = {}
    """Options for all hosts of a test; see `consenting`."""

    def __init__(
        self,
        count: int,
        folder: Path | None = None,
        latency: float = 0.0,
        watch: Any = None,
        *,
        seed: int = 0,
        **options: Any,
    ) -> None:
        self.network = MemoryNetwork(delay=lambda *_: latency, watch=watch, seed=seed)
        self.network.has_steady_delays = True
        self.addresses = [f"host{number}" for number in range(count)]
        self.folder = folder
        self.options = options
        self.identities: dict[int, Identity] = {}
        self.groups: dict[int, Group] = {}
        self.nodes: dict[int, Node] = {}
        self.tasks: dict[int, asyncio.Task[Any]] = {}
        self.events: list[Any] = []
        self._rng = random.Random(seed)

    def start(self, number: int, program: Program, **options: Any) -> asyncio.Task[Any]:
        self.tasks[number] = asyncio.create_task(self._host(number, program, options))
        return self.tasks[number]

    def node(self, number: int) -> Node:
        identity = Identity.from_seed(self._rng.randbytes(32))
        if self.folder:
            identity = self.identities.setdefault(number, identity)
        transport = self.network.transport(identity.peer_id, signer=IdentitySigner(identity))
        self.nodes[number] = node = Node(transport=transport, listen=f"host{number}", name=f"host{number}")
        Log(node).events = self.events
        return node

    def options_of(self, number: int, options: dict[str, Any]) -> dict[str, Any]:
        """The arguments of a host's `Group`, with these on top."""
        folder = self.folder and self.folder / str(number)
        return {"peers": self.addresses, "folder": folder, **self.defaults, **self.options, **options}

    async def _host(self, number: int, program: Program, options: dict[str, Any]) -> Any:
        as_after_a_kill()
        async with self.node(number) as node, Group(node, **self.options_of(number, options)) as group:
            self.groups[number] = group
            return await program(group, number)

    async def run(self, program: Program, seconds: float = 600) -> list[Any]:
        """Start all hosts. Returns what each program returns or raises."""
        for number in range(len(self.addresses)):
            self.start(number, program)
        return await self.outcomes(seconds)

    async def outcomes(self, seconds: float = 600) -> list[Any]:
        _, pending = await asyncio.wait(self.tasks.values(), timeout=seconds)
        waits = {number: self.nodes[number].waits() for number, task in self.tasks.items() if task in pending}
        failures = [task.exception() for task in self.tasks.values() if task.done() and task.exception()]
        for number in waits:
            await self.kill(number)
        assert not waits, (waits, failures)
        return [task.exception() or task.result() for _, task in sorted(self.tasks.items())]

    async def kill(self, number: int) -> None:
        """End a host without the last words of its group."""
        task = self.tasks.pop(number)
        task.cancel()
        await asyncio.wait([task])

    def leave_out(self, number: int, *, at: Iterable[int]) -> None:
        """Consent for a host in the folders of these, as `p2pfl leave-out` does."""
        for each in at:
            store_left_out(self.folder / str(each), OWN if each == number else self.nodes[number].id)

    def told(self, kind: type) -> list[Any]:
        return [event for _, event in self.events if isinstance(event, kind)]

    @property
    def troubles(self) -> list[Trouble | Note]:
        """The warnings and notes, without those that follow whenever a host is down; `told` has these."""
        usual = PeerUnreached | ResultIncomplete | SiteAwaited | SiteWaitEnded
        return [event for event in self.told(Trouble | Note) if not isinstance(event, usual)]

    @property
    def leader(self) -> int:
        (number,) = (number for number in self.tasks if number in self.groups and self.groups[number].is_leader)
        return number
