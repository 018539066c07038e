"""A simulated world whose nodes come and go. A node knows one other node when it starts, as on a host."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from random import Random

from p2pfl.link.memory.network import MemoryTransport
from p2pfl.node.events import Event, RoundStarted
from p2pfl.node.membership import Member, Membership
from p2pfl.node.node import Node
from p2pfl.sim.loop import Stalled
from p2pfl.sim.register import id_of, name_of, seat_of
from p2pfl.sim.report import Departed
from p2pfl.sim.world import World

__all__ = ["OpenWorld"]

_CONTACTS = 3  # of a newcomer, in case that one is about to leave
_LOOK_SECONDS = 10.0  # between two looks for nodes that are left behind
_SPLIT_SECONDS = 60.0  # the least time that a split lasts in which no elected leader begins a round
_CHURN = (0.1, 0.8)  # the part of the run in which nodes are replaced


@dataclass(slots=True)
class OpenWorld(World):
    """A world that begins with the seats below `n`. Newcomers take the seats from `n` on.

    `availability.replaced` and `availability.split` follow the first node that reaches a round, of `rounds` in all.
    """

    rounds: int = field(default=1, kw_only=True)
    contacts: int = field(default=1, kw_only=True)
    """The number of nodes that one of the first nodes knows."""
    mortal: bool = True
    present: list[int] = field(default_factory=list, init=False)
    """The seats whose nodes have started, and have neither left nor been killed."""
    _rng: Random = field(init=False)
    _reached: int = field(default=0, init=False)
    _started: int = field(default=0, init=False)  # rounds, by all nodes together
    _training: set[int] = field(default_factory=set, init=False)  # present nodes that have begun a round
    _progress: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        World.__post_init__(self)
        self._rng = Random(f"{self.seed}/open")

    async def join(self, number: int) -> None:
        """Start a node in a new seat."""
        if not self._ending:
            await self._start(number)

    def kill(self, number: int, *, silently: bool = False, for_good: bool = False) -> None:
        World.kill(self, number, silently=silently, for_good=for_good)
        self._depart(number)

    def leave(self, number: int) -> None:
        """Stop a node for good, with a goodbye."""
        self.seats[number].node.begin_stop()
        self._depart(number)

    def _depart(self, number: int) -> None:
        if number in self.present:
            self.present.remove(number)
            self._training.discard(number)
            self._report(number, Departed())

    def _node(
        self, number: int, life: int, transport: MemoryTransport, roles: tuple[object, ...]
    ) -> tuple[Node, float]:
        own = Member(transport.peer_id, name_of(number), seat=number, version=life)
        drawn = self._rng.sample(self.present, min(len(self.present), self.contacts if life < self.n else _CONTACTS))
        self.present.append(number)
        members = Membership(own, restarted=False)
        peers = [id_of(other) for other in sorted({*drawn, *self.coordinators} - {number})]
        return Node(*roles, transport=transport, listen=own.id, peers=peers, members=members, settings=self.settings), 0

    def _seen(self, seconds: float, number: int, event: Event) -> None:
        World._seen(self, seconds, number, event)
        if isinstance(event, RoundStarted):
            self._started += 1
            self._training.add(number)
            if event.round > self._reached:
                self._reached = event.round
                self._progress.set()

    async def _through(self, residents: Sequence[int]) -> None:
        """Wait for the end of all nodes. One that has not begun a round when the others have ended is left behind."""
        changing = self._group.create_task(self._change())
        if self.coordinators or self.elects:
            await World._through(self, residents)
        else:
            while running := [end for number in self._awaited() if not (end := self._end(number)).done()]:
                await asyncio.wait(running, timeout=_LOOK_SECONDS)
        changing.cancel()

    def _awaited(self) -> list[int]:
        return [*self._down, *(() if self._is_over else self.present)]

    @property
    def _is_over(self) -> bool:
        """Whether a node has finished, and all that have begun to train have finished too."""
        ended = {number for number in self.present if self.seats[number].through}
        return bool(ended) and self._training <= ended

    async def _watch(self) -> None:
        """Overlays are never silent, so only rounds count as progress."""
        patience = self.patience_seconds + self._availability.quiet_seconds
        while True:
            before = self._started
            await asyncio.sleep(patience)
            if self._started == before and not any(seat.device.busy for seat in self.seats.values()):
                raise Stalled(f"no round began for {patience:.0f} virtual seconds: {'; '.join(self.waits()[:5])}")

    async def _change(self) -> None:
        """Replace nodes and split the network, as the settings say."""
        spec = self.availability
        leaving = list(self._leaving())
        apart = round(spec.split * self.rounds)
        since = (self.rounds - apart) // 2 + 1
        while True:
            halts = self.elects and self.memory.sides  # perhaps neither side has a majority
            try:
                async with asyncio.timeout(_SPLIT_SECONDS + asyncio.get_running_loop().time() if halts else None):
                    await self._progress.wait()
            except TimeoutError:
                apart = 0
            self._progress.clear()
            if (splits := since <= self._reached < since + apart) != bool(self.memory.sides):
                self.memory.split((lambda peer_id: seat_of(peer_id) % 2) if splits else None)
            while leaving and leaving[0][0] <= self._reached:
                _, number = leaving.pop(0)
                if self.alive(number):
                    self.kill(number, for_good=True)
                    await self.join(self.n + number)

    def _leaving(self) -> Iterator[tuple[float, int]]:
        """The rounds in which nodes are killed, with their seats. The oldest go first, so the author is among them.

        An elected author is needed for the first two rounds, and replacing a voter takes two more.
        """
        count, (first, last) = round(self.availability.replaced * self.n), _CHURN
        for number in range(count):
            due = self.rounds * (first + (last - first) * number / count)
            yield max(due, 3 + 2 * number) if self.elects else due, number
