"""Random schedules of faults for simulations, such as crashes, partitions and full disks.

After K. Kingsbury's Jepsen (https://jepsen.io), whose nemesis mixes partitions, kills and clock skew, and
FoundationDB's simulation (J. Zhou et al., "FoundationDB: A Distributed Unbundled Transactional Key Value Store", SIGMOD
2021), whose swizzle-clogging stops the links of some nodes one by one and restores them in a random order.

All faults end at some time. A course that does not reach its end after that has a bug.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from random import Random
from typing import ClassVar

from p2pfl.errors import require
from p2pfl.sim.world import World

__all__ = [
    "FAULTS", "ClockJump", "Clog", "Corrupt", "Crash", "Cut", "Draw", "Fault", "FullDisk", "Ground", "Lag", "Mute",
    "Partition", "Repeat", "Rot", "SlowDisk", "haunt", "schedule", "shrink",
]  # fmt: skip

_MAX_FAULTS = 6  # draws for one schedule; a swizzle is one of them
_SHORTEST, _LONGEST = 0.05, 12.0  # duration of a fault in seconds: shorter than a transfer to longer than the keepalive


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that lasts from `at` to `until`, in seconds of virtual time."""

    at: float
    until: float
    words: ClassVar[str]  # for `what`, with the names of fields in braces

    async def begin(self, world: World) -> None:
        """Start the fault. Faults that only have consequences do nothing here."""

    async def end(self, world: World) -> None:
        """End the fault. Faults that end by themselves do nothing here."""

    async def consequences(self, world: World) -> Sequence[Fault]:
        """Wait for the faults that this one causes once it has begun. Most cause none."""
        return ()

    def __str__(self) -> str:
        return f"{self.at:7.3f} s to {self.until:7.3f} s: {self.what}"

    @property
    def what(self) -> str:
        """A description of the fault."""
        return self.words.format_map(asdict(self))


@dataclass(frozen=True, slots=True)
class Crash(Fault):
    """A node is killed and restarted. `silently`: as in a power cut, so that its links stay half-open."""

    seat: int
    silently: bool = False
    torn: bool = False  # its disk keeps a truncated file of an unfinished write

    @property
    def what(self) -> str:
        how = ", its links stay half-open" if self.silently else ""
        how += ", its disk truncates unfinished writes" if self.torn else ""
        return f"seat {self.seat} is killed{how}, and restarted"

    async def begin(self, world: World) -> None:
        if world.alive(self.seat):
            if self.seat in world.disks:
                world.disks[self.seat].torn = self.torn
            world.kill(self.seat, silently=self.silently)

    async def end(self, world: World) -> None:
        if world.down(self.seat):
            await world.restart(self.seat)


@dataclass(frozen=True, slots=True)
class Cut(Fault):
    """All links between two seats break, and unfinished transfers are lost."""

    a: int
    b: int

    words = "the links between seats {a} and {b} break"

    async def begin(self, world: World) -> None:
        world.memory.cut(world.peer_id(self.a), world.peer_id(self.b))


@dataclass(frozen=True, slots=True)
class Partition(Fault):
    """A network partition between some seats and all others. Delayed packets arrive afterwards, as with TCP."""

    side: tuple[int, ...]

    @property
    def what(self) -> str:
        return f"seats {', '.join(map(str, self.side))} are partitioned from all others"

    async def begin(self, world: World) -> None:
        for a, b in self._pairs(world):
            world.memory.partition(a, b)

    async def end(self, world: World) -> None:
        for a, b in self._pairs(world):
            world.memory.heal(a, b)

    def _pairs(self, world: World) -> list[tuple[str, str]]:
        others = [seat for seat in range(world.n) if seat not in self.side]
        return [(world.peer_id(a), world.peer_id(b)) for a in self.side for b in others]


@dataclass(frozen=True, slots=True)
class Clog(Partition):
    """A partition of a single seat, as one step of swizzle-clogging."""

    words = "swizzle: seat {side[0]} is clogged"


@dataclass(frozen=True, slots=True)
class _OneWay(Fault):
    """A fault of the packets from one seat to another."""

    source: int
    destination: int

    def _ends(self, world: World) -> tuple[str, str]:
        return world.peer_id(self.source), world.peer_id(self.destination)


@dataclass(frozen=True, slots=True)
class Mute(_OneWay):
    """A one-way partition: packets from `source` to `destination` are held back, the other direction works."""

    words = "nothing passes from seat {source} to seat {destination}"

    async def begin(self, world: World) -> None:
        world.memory.mute(*self._ends(world))

    async def end(self, world: World) -> None:
        world.memory.unmute(*self._ends(world))


@dataclass(frozen=True, slots=True)
class Lag(_OneWay):
    """Packets from one seat to another have an extra delay, so that packets of other links overtake them."""

    seconds: float

    words = "packets from seat {source} to seat {destination} are late by {seconds:.3f} s"

    async def begin(self, world: World) -> None:
        world.memory.lag(*self._ends(world), self.seconds)

    async def end(self, world: World) -> None:
        world.memory.lag(*self._ends(world), -self.seconds)


@dataclass(frozen=True, slots=True)
class Corrupt(_OneWay):
    """The next packet from one seat to another arrives with a flipped bit."""

    words = "a bit of a packet from seat {source} to seat {destination} flips"

    async def begin(self, world: World) -> None:
        world.memory.corrupt(*self._ends(world))


@dataclass(frozen=True, slots=True)
class Repeat(_OneWay):
    """The next packet from one seat to another arrives twice.

    The receiver accepts the first one. The second one ends the link, so the sender repeats the message over a new link.
    """

    words = "a packet from seat {source} to seat {destination} arrives twice"

    async def begin(self, world: World) -> None:
        world.memory.corrupt(*self._ends(world), "repeated")


@dataclass(frozen=True, slots=True)
class SlowDisk(Fault):
    """Syncing a file takes longer, so a crash loses more."""

    seat: int
    seconds: float

    words = "the disk of seat {seat} takes {seconds:.3f} s more to sync"

    async def begin(self, world: World) -> None:
        if self.seat in world.disks:
            world.disks[self.seat].sync_seconds += self.seconds

    async def end(self, world: World) -> None:
        if self.seat in world.disks:
            world.disks[self.seat].sync_seconds -= self.seconds


@dataclass(frozen=True, slots=True)
class FullDisk(Fault):
    """All writes to a disk fail, or only those of the states that peers hold."""

    seat: int
    is_nearly_full: bool = False

    @property
    def what(self) -> str:
        return f"the disk of seat {self.seat} is {'nearly full' if self.is_nearly_full else 'full'}"

    async def begin(self, world: World) -> None:
        self._set(world, is_on=True)

    async def end(self, world: World) -> None:
        self._set(world, is_on=False)

    def _set(self, world: World, *, is_on: bool) -> None:
        if (disk := world.disks.get(self.seat)) is None:
            return
        if self.is_nearly_full:
            disk.is_nearly_full = is_on
        else:
            disk.full = is_on


@dataclass(frozen=True, slots=True)
class Rot(Fault):
    """A bit flips in one of a seat's files. The seat can only notice this after a restart."""

    seat: int
    which: float  # the file, as a share of the list of names

    words = "a bit flips in a file of seat {seat}"

    async def begin(self, world: World) -> None:
        disk = world.disks.get(self.seat)
        if disk is not None and (names := sorted(disk.names())):
            disk.rot(names[int(self.which * len(names))])


@dataclass(frozen=True, slots=True)
class ClockJump(Fault):
    """The wall clock of a seat jumps, and continues from there."""

    seat: int
    seconds: float

    words = "the wall clock of seat {seat} jumps by {seconds:+.0f} s"

    async def begin(self, world: World) -> None:
        process = world.seats[self.seat].process
        assert process is not None, "faults happen in a mortal world"
        process.wall_seconds += self.seconds


@dataclass(frozen=True, slots=True)
class Ground:
    """The seats and links where faults can happen, and the time at which all faults have ended."""

    n: int
    links: tuple[tuple[int, int], ...]  # pairs of linked seats, in both directions
    seconds: float = 15.0
    tears: bool = True  # whether disks may keep truncated files after a crash
    more: Mapping[str, tuple[float, Draw]] = field(default_factory=dict)  # kinds besides FAULTS
    steps: tuple[str, ...] = ()  # the tags of the messages at which a node may be ambushed
    servers: tuple[int, ...] = ()  # the seats of servers that are not elected

    def moment(self, rng: Random) -> float:
        """Draw the start of a fault. Most start early, while nodes exchange many messages."""
        return self.seconds * rng.random() ** 2

    def period(self, rng: Random) -> tuple[float, float]:
        """Draw the start and the end of a fault."""
        at = self.moment(rng)
        return at, min(self.seconds, at + _SHORTEST * (_LONGEST / _SHORTEST) ** rng.random())


def _crash(rng: Random, ground: Ground) -> list[Fault]:
    return [Crash(*ground.period(rng), rng.randrange(ground.n), torn=rng.random() < 0.3 and ground.tears)]


def _vanish(rng: Random, ground: Ground) -> list[Fault]:
    return [Crash(*ground.period(rng), rng.randrange(ground.n), silently=True)]


def _on_link(kind: Callable[[float, float, int, int], Fault], rng: Random, ground: Ground) -> list[Fault]:
    at = ground.moment(rng)
    return [kind(at, at, *rng.choice(ground.links))]


def _partition(rng: Random, ground: Ground) -> list[Fault]:
    size = rng.choice((1, ground.n // 2, rng.randint(1, ground.n - 1)))
    return [Partition(*ground.period(rng), tuple(sorted(rng.sample(range(ground.n), max(1, size)))))]


def _oneway(rng: Random, ground: Ground) -> list[Fault]:
    return [Mute(*ground.period(rng), *rng.choice(ground.links))]


def _delay(rng: Random, ground: Ground) -> list[Fault]:
    return [Lag(*ground.period(rng), *rng.choice(ground.links), 0.01 * 300 ** rng.random())]


def _disk(rng: Random, ground: Ground) -> list[Fault]:
    seat = rng.randrange(ground.n)
    if rng.random() < 0.5:
        return [FullDisk(*ground.period(rng), seat)]
    return [SlowDisk(*ground.period(rng), seat, 0.01 * 100 ** rng.random())]


def _rot(rng: Random, ground: Ground) -> list[Fault]:
    """Damage a file of a seat that is killed at the same time, since a seat reads its files only after a restart."""
    crash = Crash(*ground.period(rng), rng.randrange(ground.n))
    return [crash, Rot(crash.at, crash.at, crash.seat, rng.random())]


def _clock(rng: Random, ground: Ground) -> list[Fault]:
    at = ground.moment(rng)
    return [ClockJump(at, at, rng.randrange(ground.n), rng.choice((-3600.0, -1.0, 600.0, 3600.0)))]


def _swizzle(rng: Random, ground: Ground) -> list[Fault]:
    """Partition some seats one by one, and restore them in a random order."""
    seats = rng.sample(range(ground.n), rng.randint(1, ground.n - 1) if ground.n > 1 else 1)
    since, until = ground.period(rng)
    begins = sorted(rng.uniform(since, (since + until) / 2) for _ in seats)
    ends = [rng.uniform((since + until) / 2, until) for _ in seats]
    return [Clog(at, end, (seat,)) for at, end, seat in zip(begins, ends, seats, strict=True)]


Draw = Callable[[Random, Ground], list[Fault]]
FAULTS: Mapping[str, tuple[float, Draw]] = {  # for each kind: its relative frequency, and the function that draws it
    "crash": (3, _crash),
    "vanish": (1, _vanish),
    "cut": (3, partial(_on_link, Cut)),
    "partition": (2, _partition),
    "oneway": (1, _oneway),
    "delay": (2, _delay),
    "flip": (1, partial(_on_link, Corrupt)),
    "repeat": (1, partial(_on_link, Repeat)),
    "disk": (1, _disk),
    "rot": (1, _rot),
    "clock": (1, _clock),
    "swizzle": (1, _swizzle),
}


def schedule(seed: int, ground: Ground, kinds: Collection[str] = tuple(FAULTS)) -> tuple[Fault, ...]:
    """Draw one to six faults of these kinds, sorted by their start. Equal arguments give equal faults.

    Raises ConfigError for a kind that is not known.
    """
    known = {**FAULTS, **ground.more}
    for kind in kinds:
        require(kind in known, f"faults: {kind!r} is not known; choose from {', '.join(known)}")
    rng = Random(f"{seed}/nemesis")
    names = [kind for kind in known if kind in kinds]
    drawn = rng.choices(names, [known[kind][0] for kind in names], k=rng.randint(1, _MAX_FAULTS)) if names else []
    faults = [fault for kind in drawn for fault in known[kind][1](rng, ground)]
    return tuple(sorted(faults, key=lambda fault: (fault.at, fault.until)))


async def haunt(world: World, faults: Sequence[Fault], told: Callable[[Fault, bool], None] | None = None) -> None:
    """Apply faults to a running world. `told` is called at the start (True) and at the end (False) of each."""
    loop = asyncio.get_running_loop()
    turns = [(fault.at, True, fault) for fault in faults] + [(fault.until, False, fault) for fault in faults]

    async def follow(fault: Fault) -> None:
        await haunt(world, await fault.consequences(world), told)

    async with asyncio.TaskGroup() as group:
        for due, begins, fault in sorted(turns, key=lambda turn: (turn[0], not turn[1])):
            if due > loop.time():
                await asyncio.sleep(due - loop.time())
            if told is not None:
                told(fault, begins)
            await (fault.begin(world) if begins else fault.end(world))
            if begins:
                group.create_task(follow(fault))


def shrink(faults: Sequence[Fault], fails: Callable[[Sequence[Fault]], bool]) -> tuple[Fault, ...]:
    """Remove faults as long as `fails` returns True without them. None of the remaining ones can be left out."""
    left = list(faults)
    position = len(left)
    while position:
        position -= 1
        fewer = left[:position] + left[position + 1 :]
        if fails(fewer):
            left, position = fewer, len(fewer)
    return tuple(left)
