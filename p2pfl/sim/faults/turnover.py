"""Faults of courses that outlive their nodes: these join, leave, are removed, or die at a step of the protocol."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

from p2pfl.link.memory.network import MemoryLink
from p2pfl.node.access.access_list import Entry
from p2pfl.node.access.guard import AccessGuard
from p2pfl.sim.faults.nemesis import Crash, Draw, Fault, Ground
from p2pfl.sim.open_world import OpenWorld
from p2pfl.sim.register import seat_of
from p2pfl.sim.world import Seat, World
from p2pfl.wire.codec import unpack
from p2pfl.wire.packet import Packet

__all__ = ["AMBUSHES", "NEWCOMERS", "TURNOVER", "Ambush", "Arrival", "Departure", "Expulsion", "Guards"]

NEWCOMERS = 3
"""The number of seats that may join in a run."""
_STAYING = 3  # nodes, so that the course can go on


def _open(world: World) -> OpenWorld:
    assert isinstance(world, OpenWorld), "only an open course has these faults"
    return world


def _may_go(world: World, seat: int) -> bool:
    present = world.present if isinstance(world, OpenWorld) else [s for s in world.seats if not world.has_left(s)]
    needed = not world.elects and seat in world.coordinators
    return world.alive(seat) and seat in present and len(present) > _STAYING and not needed


@dataclass(frozen=True, slots=True)
class Arrival(Fault):
    """A new node joins."""

    seat: int

    words = "seat {seat} joins"

    async def begin(self, world: World) -> None:
        if self.seat not in world.seats:
            await _open(world).join(self.seat)


@dataclass(frozen=True, slots=True)
class Departure(Fault):
    """A node leaves for good. `killed`: without a goodbye."""

    seat: int
    killed: bool = False

    @property
    def what(self) -> str:
        return f"seat {self.seat} {'is killed for good' if self.killed else 'leaves'}"

    async def begin(self, world: World) -> None:
        if not _may_go(world, self.seat):
            return
        if self.killed:
            world.kill(self.seat, for_good=True)
        else:
            _open(world).leave(self.seat)


@dataclass(frozen=True, slots=True)
class Expulsion(Fault):
    """The author, in seat 0, removes a node."""

    seat: int

    words = "seat 0 removes seat {seat}"

    async def begin(self, world: World) -> None:
        author = world.seats[0]
        if self.seat and 0 in _open(world).present and world.alive(0) and _may_go(world, self.seat):
            assert isinstance(author.node.guard, AccessGuard), "see Guards"
            assert author.process is not None, "faults happen in a mortal world"
            author.process.context.run(author.node.guard.remove, world.peer_id(self.seat))


@dataclass(frozen=True, slots=True)
class Ambush(Fault):
    """The sender or the receiver of the next message with this tag is killed, `after` so many seconds."""

    tag: str
    of_sender: bool
    after: float = 0.0
    down: float | None = None  # the seconds until its restart; None: it is killed for good
    silently: bool = False

    @property
    def what(self) -> str:
        return f"the {'sender' if self.of_sender else 'receiver'} of the next {self.tag} will be killed"

    async def consequences(self, world: World) -> Sequence[Fault]:
        loop, watch = asyncio.get_running_loop(), world.memory.watch
        victim: asyncio.Future[int] = loop.create_future()

        def lurk(link: MemoryLink, packet: Packet) -> None:
            if watch is not None:
                watch(link, packet)
            if not victim.done() and unpack(packet)[2].tag == self.tag:
                victim.set_result(seat_of(link.local if self.of_sender else link.remote))

        world.memory.watch = lurk
        seat, at = await victim, loop.time() + self.after
        return [Departure(at, at, seat, True) if self.down is None else Crash(at, at + self.down, seat, self.silently)]


class Guards:
    """Gives each new node of a world a guard, as a host does. Use it as `World.made`."""

    def __init__(self, world: OpenWorld) -> None:
        self._world = world
        self._stored: defaultdict[int, list[Entry]] = defaultdict(list)  # by seat; survives restarts

    def __call__(self, seat: Seat) -> None:
        number, guard = seat.tap.seat, AccessGuard(seat.node, now=lambda: 0.0)
        guard.appoint(self._world.peer_id(0))
        guard.learn(self._stored[number])
        guard.keep = self._stored[number].extend
        assert seat.process is not None, "faults happen in a mortal world"
        seat.process.context.run(seat.node.spawn, self._obey(guard, number))

    async def _obey(self, guard: AccessGuard, number: int) -> None:
        await guard.barred()
        self._world.leave(number)


def _join(rng: Random, ground: Ground) -> list[Fault]:
    seats = rng.sample(range(ground.n, ground.n + NEWCOMERS), rng.randint(1, NEWCOMERS))
    return [Arrival(at := ground.moment(rng), at, seat) for seat in seats]


def _leave(rng: Random, ground: Ground) -> list[Fault]:
    at = ground.moment(rng)
    return [Departure(at, at, rng.randrange(ground.n + 1), killed=rng.random() < 0.5)]


def _remove(rng: Random, ground: Ground) -> list[Fault]:
    at = ground.moment(rng)
    return [Expulsion(at, at, rng.randrange(1, ground.n + 1))]


def _ambush(rng: Random, ground: Ground) -> list[Fault]:
    at, until = ground.period(rng)
    after, down = rng.choice((0.0, rng.uniform(0, 0.1))), rng.choice((None, until - at))
    return [Ambush(at, at, rng.choice(ground.steps), rng.random() < 0.5, after, down, rng.random() < 0.25)]


AMBUSHES: Mapping[str, tuple[float, Draw]] = {"ambush": (15, _ambush)}
"""The further kind of fault in a course with an elected leader; see FAULTS."""
TURNOVER: Mapping[str, tuple[float, Draw]] = {"join": (5, _join), "leave": (4, _leave), "remove": (3, _remove)}
"""The further kinds of faults in an open course."""
