"""A group and a course among peers behind one interface, on virtual time, so that the same faults can hit both."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import numpy as np

from p2pfl import Group, MemoryNetwork, SumLost
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute
from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.course.build import prepare
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import from_mapping
from p2pfl.journal.journal import Journal
from p2pfl.link.memory.network import MemoryLink
from p2pfl.node.events import Event, RoundEnded
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.world import World
from p2pfl.wire.codec import unpack
from p2pfl.wire.packet import Packet
from tests.matrix.table import tables_of
from tests.peer_protocol.members import Hosts
from tests.rounds.secure.ruled import Rules

__all__ = ["LATENCY_SECONDS", "CoursePeers", "Federation", "GroupMembers"]

LATENCY_SECONDS = 0.01
_TRAINING_SECONDS = 1.0
_BATCH = 4
_PATIENCE_SECONDS = 200.0  # far beyond every promise, so that a hang fails as one


@dataclass(frozen=True)
class RoundEnd:
    seconds: float
    contributors: int


class Federation(ABC):
    """Members that train for a second in each round, and then take the masked mean. They are numbered from 0."""

    network: MemoryNetwork

    def __init__(self, size: int, rounds: int, *, consents: bool) -> None:
        self.consents = consents
        """Whether the members have consented to being left out."""
        self.size = size
        self.rounds = rounds
        self.ends: dict[int, RoundEnd] = {}
        """By round, from 1, as the first member has seen it."""
        self.alive: set[int] = set()

    @abstractmethod
    async def begin(self, *, without: int | None = None) -> None:
        """Start all members, but for a latecomer."""

    @abstractmethod
    async def start(self, number: int) -> None:
        """Start a latecomer, or a killed member with its folder."""

    @abstractmethod
    def kill(self, number: int, *, silently: bool) -> None:
        """`silently`: its links stay open at the other ends, as after a power cut."""

    @abstractmethod
    def id_of(self, number: int) -> str: ...

    @property
    @abstractmethod
    def leader(self) -> int: ...

    @abstractmethod
    def told(self, kind: type) -> list[Any]:
        """The events of a kind at all members."""

    @abstractmethod
    async def models(self) -> list[bytes]:
        """Wait for the end, and return the model of each member that is alive."""

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    def waits(self) -> object:
        """What the members wait for."""

    @property
    def follower(self) -> int:
        return max(self.alive - {self.leader})

    def note_end(self, round: int, contributors: int) -> None:
        self.ends.setdefault(round, RoundEnd(asyncio.get_running_loop().time(), contributors))

    def seconds_between(self, earlier: int, later: int) -> float:
        """The time from the end of one round to that of another."""
        return self.ends[later].seconds - self.ends[earlier].seconds

    async def until(self, condition: Callable[[], object]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_PATIENCE_SECONDS):
                while not condition():  # noqa: ASYNC110 - virtual time
                    await asyncio.sleep(LATENCY_SECONDS * 5)
        assert condition(), self.waits()

    async def reach(self, round: int) -> None:
        await self.until(lambda: max(self.ends, default=0) >= round)

    async def sent(self, tag: str, sender: int, receiver: int) -> None:
        """Wait until the next message with this tag is on its way between two members."""
        path = self.id_of(sender), self.id_of(receiver)
        is_sent = asyncio.Event()

        def watch(link: MemoryLink, packet: Packet) -> None:
            if link.path == path and unpack(packet)[2].tag == tag:
                is_sent.set()

        self.network.watch = watch
        async with asyncio.timeout(_PATIENCE_SECONDS):
            await is_sent.wait()
        self.network.watch = None


class GroupMembers(Federation):
    """Each member adds another number to the model, so models are equal only if they are the same mean."""

    def __init__(self, size: int, rounds: int, folder: Path, *, consents: bool) -> None:
        super().__init__(size, rounds, consents=consents)
        self._hosts = Hosts(size, folder, LATENCY_SECONDS, may_be_left_out=consents)
        self.network = self._hosts.network
        self._killed: list[asyncio.Task[Any]] = []

    async def _program(self, group: Group, number: int) -> bytes:
        model = await group.start_from(np.zeros(300))
        while group.step < self.rounds:
            await asyncio.sleep(_TRAINING_SECONDS)
            with suppress(SumLost):
                model = await group.average(model + number + 1, weight=1)
                self.note_end(group.step, len(group.contributors))
        return model.tobytes()

    async def begin(self, *, without: int | None = None) -> None:
        if without is not None and self.consents:  # otherwise it is listed, and the first sum waits for it
            del self._hosts.addresses[without]
        for number in set(range(self.size)) - {without}:
            await self.start(number)

    async def start(self, number: int) -> None:
        if self._killed:
            await asyncio.wait(self._killed)  # they hold the locks of their folders
        self._hosts.start(number, self._program)
        self.alive.add(number)

    def kill(self, number: int, *, silently: bool) -> None:
        self.network.kill(self.id_of(number), silently=silently)
        self._killed.append(self._hosts.tasks.pop(number))
        self._killed[-1].cancel()
        self.alive.remove(number)

    def id_of(self, number: int) -> str:
        return self._hosts.identities[number].peer_id

    @property
    def leader(self) -> int:
        return self._hosts.leader

    def told(self, kind: type) -> list[Any]:
        return self._hosts.told(kind)

    async def models(self) -> list[bytes]:
        tasks = self._hosts.tasks.values()
        await self.until(lambda: all(task.done() for task in tasks))
        return [task.result() for task in tasks]

    async def close(self) -> None:
        tasks = [*self._hosts.tasks.values(), *self._killed]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    def waits(self) -> object:
        ended = [task for task in self._hosts.tasks.values() if task.done()]
        return ended, {number: self._hosts.nodes[number].waits() for number in self.alive}


@cache
def _setup(size: int, **course: Any) -> Setup:
    tables = tables_of("fedavg", **{"coordinator": "elect", "server_trains": True, "evaluate": "none", **course})
    tables["topology"] = {"n": size}
    tables["model"] = {"name": "logistic"}
    tables["train"] = {"steps": 1, "batch_size": _BATCH}
    tables["data"] = {**tables.get("data", {}), "subsample": 0.1}
    return prepare(from_mapping({"seed": 3, **tables}))


class CoursePeers(Federation):
    """A closed course. `course`: further settings; by default all peers train, and none evaluates."""

    def __init__(self, size: int, rounds: int, *, consents: bool = True, **course: Any) -> None:
        super().__init__(size, rounds, consents=consents)
        self._rules = Rules(set(range(size)) if consents else set())
        self.events: list[tuple[float, int, Event]] = []
        self._course = course
        disks = {seat: SimulatedDisk(Random(seat)) for seat in range(size)}
        network = NetworkSpec(latency_ms=1000 * LATENCY_SECONDS)
        devices = DeviceSpec(_BATCH / _TRAINING_SECONDS)
        self._world = World(
            size, self._roles, Inline(), network, devices, settings=NodeSettings(), mortal=True, disks=disks
        )
        self.network = self._world.memory

    def _roles(self, seat: int, device: Compute) -> tuple[object, ...]:
        setup = _setup(self.size, rounds=self.rounds, **self._course)
        journal = Journal(self._world.disks[seat], "run")
        if setup.config.shape.waits_for_sites:
            return self._rules.roles(setup.roles, seat, device, journal)
        return setup.roles(seat, device, journal=journal)

    def _observe(self, seconds: float, seat: int, event: Event) -> None:
        self.events.append((seconds, seat, event))
        if isinstance(event, RoundEnded):
            self.note_end(event.round, event.participants)

    async def begin(self, *, without: int | None = None) -> None:
        if without is not None:  # otherwise the first round waits for all
            self._course["min_clients"] = self.size - 1
        self._running = asyncio.create_task(self._world.run(self._observe))
        self.alive = set(range(self.size))
        while not all(map(self._world.alive, self.alive)):  # noqa: ASYNC110 - within the same instant
            await asyncio.sleep(0)
        if without is not None:
            self.kill(without, silently=False)

    async def start(self, number: int) -> None:
        await self._world.restart(number)
        self.alive.add(number)

    def kill(self, number: int, *, silently: bool) -> None:
        self._world.kill(number, silently=silently)
        self.alive.remove(number)

    def id_of(self, number: int) -> str:
        return self._world.peer_id(number)

    def _role(self, seat: int, kind: type[Any]) -> Any:
        return next(role for role in self._world.seats[seat].roles if isinstance(role, kind))

    @property
    def leader(self) -> int:
        (seat,) = (seat for seat in self.alive if self._role(seat, ConsensusDriver).leads)
        return seat

    def told(self, kind: type) -> list[Any]:
        return [event for _, _, event in self.events if isinstance(event, kind)]

    async def models(self) -> list[bytes]:
        await self.until(lambda: all(self._world.seats[seat].through for seat in self.alive))
        return [self._role(seat, HoldsModel).params.numpy().tobytes() for seat in self.alive]

    async def close(self) -> None:
        self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running

    def waits(self) -> object:
        return self._world.waits()
