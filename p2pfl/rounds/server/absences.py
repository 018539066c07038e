"""Decides how long a server waits for clients that are not linked."""

import asyncio
import math
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from p2pfl.errors import LinkClosed, LinkSilent, LinkTruncated
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.deadlines import change_by, meet_within
from p2pfl.node.waits.pace import Pace
from p2pfl.rounds.server.round_rules import RoundRules

__all__ = ["Absences", "MinimumLowered", "RoundRepeated"]

_LOOK_SECONDS = 60.0  # nothing signals that a seat without a link is given up


@dataclass(frozen=True, slots=True)
class RoundRepeated(Event):
    """A round has lost too many clients. The server waits for them, and asks again."""

    round: int
    updates: int

    def __str__(self) -> str:
        return f"round {self.round} lost too many sites after {self.updates} updates; it is repeated when they return"


@dataclass(frozen=True, slots=True)
class MinimumLowered(Trouble):
    """So many clients are gone for good that `min_clients` cannot be reached."""

    min_clients: int
    left: int

    def __str__(self) -> str:
        return (
            f"course.min_clients is {self.min_clients}, but too many sites are gone for good; rounds go on with the "
            f"remaining {self.left}"
        )


@dataclass(slots=True, eq=False)
class Absences:
    """Holds back rounds while too few clients are linked, and after an outage.

    In an outage, most clients are cut off at about the same time, or none is left. They return one by one, and rounds
    with the first of them alone would draw the model to its data.
    """

    rules: RoundRules
    known: dict[int, Peer]  # the clients that have been linked, by seat
    trains: bool  # whether the server is a client too
    unseen: Container[int] = ()  # the seats that never train, and so do not count for `min_clients`
    awake: Sequence[int] = ()  # the seats that stay connected
    asleep: int = 0  # the number of all others, which are started on demand
    pace: Pace = field(kw_only=True)
    _settled: float = -math.inf  # the end of the last outage, on the loop's clock
    _lowered: int = 0  # the last minimum that was reported

    async def wait(self, node: Node) -> None:
        """Wait until a round can begin: enough clients are linked, and the others had their time to return."""
        while True:
            await self.outlast(node)
            await self._rejoined(node)
            if not self._lacking(node) and not self._outage(node):
                return

    async def outlast(self, node: Node) -> None:
        """Wait until enough clients are linked and an outage is over, but not for single clients."""
        while (outage := self._outage(node)) or self._lacking(node):
            why = f" (course.min_clients is {self.rules.min_clients})" if self.rules.min_clients else ""
            with node.waiting("links") as reword:
                while lacking := self._lacking(node):
                    node.want(self.awake)
                    reword(self._missing(node, lacking) + why)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_LOOK_SECONDS if self.rules.min_clients else None):
                            await node.change()
                    outage = outage or self._outage(node)
            if outage:  # clients that have dialled in vain for a while make long pauses
                await meet_within(node, self.awake, max(self.rules.rejoin_seconds, node.settings.backoff_most_seconds))
                self._settled = asyncio.get_running_loop().time()
        left = self._ready(node) + self.trains
        if self._lowered != left < self.rules.min_clients and self._away(node):
            self._lowered = left
            node.emit(MinimumLowered(self.rules.min_clients, left))

    def _missing(self, node: Node, lacking: int) -> str:
        return missing_seats(node, self._away(node), lacking)

    def below_minimum(self, node: Node, updates: int, returned: int = 0) -> bool:
        """Whether a round has fewer updates than `min_clients`, because too few clients have stayed linked.

        `returned`: the number of linked clients that the round had given up.
        """
        return updates < self.rules.min_clients and self._lacking(node, returned) > 0

    def spoil(self, node: Node, updates: int, failed: Mapping[Peer, Exception]) -> bool:
        """Whether a round that lacks some of its updates has lost so many clients that it must be repeated."""
        lost = (peer for peer, error in failed.items() if isinstance(error, LinkClosed | LinkSilent | LinkTruncated))
        returned = sum(peer.connected and peer.seat is not None for peer in lost)
        return self.below_minimum(node, updates, returned) or (not self.rules.deadline_seconds and self._outage(node))

    def _ready(self, node: Node) -> int:
        """The number of available clients that train."""
        return self.asleep + sum(node.at(seat) is not None for seat in self.awake if seat not in self.unseen)

    def _away(self, node: Node) -> list[int]:
        """The seats that train and are not linked."""
        return [seat for seat in self.awake if node.at(seat) is None and seat not in self.unseen]

    def _lacking(self, node: Node, returned: int = 0) -> int:
        """The number of further clients that a round needs. Beyond the first, it needs none that cannot come."""
        ready, away = self._ready(node), self._away(node)
        possible = ready + sum(not node.members.given_up(seat) for seat in away)
        least = max(bool(ready or away), min(self.rules.min_clients - self.trains, possible))
        return max(0, least - ready + returned)

    def _losses(self, node: Node) -> list[float]:
        """The times at which the clients were cut off that are still away."""
        away = (peer for seat, peer in self.known.items() if node.at(seat) is None)
        return [peer.lost_at for peer in away if peer.lost_at is not None]

    def _outage(self, node: Node) -> bool:
        if not self.rules.rejoin_seconds or not self.awake:
            return False
        if not (available := self.asleep + sum(node.at(seat) is not None for seat in self.awake)):
            return True
        if not (losses := [at for at in self._losses(node) if at > self._settled]):
            return False
        since = max(self._settled, max(losses) - self.rules.rejoin_seconds)
        cut_off = sum(peer.lost_at is not None and peer.lost_at > since for peer in self.known.values())
        return 2 * cut_off > available + sum(at > since for at in losses)

    def _awaited_until(self, peer: Peer) -> float:
        if peer.id in peer.node.dismissed:
            return -math.inf
        until = self.pace.awaited_until(peer)
        return until if peer.lost_at is None else max(until, peer.lost_at + self.pace.patience)

    async def _rejoined(self, node: Node) -> None:
        """Wait until all clients that were cut off are back, or have been away for too long."""
        loop = asyncio.get_running_loop()
        with node.waiting("nodes that were cut off"):
            while away := [peer for seat, peer in self.known.items() if node.at(seat) is None]:
                if (until := max(map(self._awaited_until, away))) <= loop.time():
                    return
                await change_by(node, node.changes, until)
                for peer in away:
                    if peer.connected:
                        self.pace.returned(peer)
