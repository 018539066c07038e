"""The network between the processes of members: it gives each letter its time of arrival, and keeps it until then."""

import asyncio
import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations, count

from p2pfl.errors import LinkClosed, LinkTruncated
from p2pfl.link.memory.delays import Line
from p2pfl.script.simulation.letters import (
    BULK_BYTES,
    REST_SECONDS,
    BulkComing,
    BulkPassed,
    LinkEnding,
    LinkKey,
    LinkLetter,
    LinkOpening,
    PacketCopy,
)
from p2pfl.script.simulation.record import SiteRecord
from p2pfl.script.simulation.wiring import SiteNetwork, count_pings

__all__ = ["LetterRouter", "MemberMail"]


class MemberMail:
    """The letters that are on their way to one process."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, LinkLetter]] = []
        self._order = count()

    @property
    def next_due(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def add(self, due: float, letter: LinkLetter) -> None:
        heapq.heappush(self._heap, (due, next(self._order), letter))

    def take(self, until: float) -> list[tuple[float, LinkLetter]]:
        taken = []
        while self._heap and self._heap[0][0] <= until:
            due, _, letter = heapq.heappop(self._heap)
            taken.append((due, letter))
        return taken


@dataclass(slots=True)
class _Direction:
    """One direction of a link."""

    receiver: SiteRecord
    delay: Line
    due: float = 0.0
    """The arrival of its last letter."""
    opens_at: float = 0.0
    """The arrival of its first letter. The receiver would drop any before that."""


@dataclass
class _RoutedLink:
    """A link, from its dial to its end."""

    directions: dict[SiteRecord, _Direction]  # by sender
    cut: Callable[[str], None]
    used_at: float
    is_closing: bool = False


class LetterRouter:
    """Call it at the virtual time at which a member acts."""

    def __init__(self, wire: SiteNetwork, sites: Sequence[SiteRecord]) -> None:
        latencies = (wire.latency(one.name, other.name) for one, other in combinations(sites, 2))
        self.least_latency = min(latencies, default=0.0)
        """No letter arrives sooner after it was sent."""
        self.hosts: frozenset[str] = frozenset()
        """The names that may be dialled."""
        self._wire = wire
        self._clock = asyncio.get_running_loop().time
        self._sites = {site.name: site for site in sites}
        self._mail: dict[SiteRecord, MemberMail] = {}  # of those that run
        self._links: dict[LinkKey, _RoutedLink] = {}

    def attach(self, site: SiteRecord) -> MemberMail:
        self.hosts |= {site.name}
        self._mail[site] = MemberMail()
        return self._mail[site]

    def detach(self, site: SiteRecord) -> None:
        """End the links of a process, as its operating system would."""
        for key in [key for key, link in self._links.items() if site in link.directions]:
            self.route(site, LinkEnding(key, LinkTruncated("the connection ended without a goodbye")))
        self.hosts -= {site.name}
        del self._mail[site]
        self._wire.forget(site.name)

    def route(self, sender: SiteRecord, letter: LinkLetter) -> None:
        if isinstance(letter, LinkOpening) and letter.address is not None:
            self._open(sender, letter.link, letter.address)
        if (link := self._links.get(letter.link)) is None:
            return
        self._note_use(link)
        self._carry(sender, link.directions[sender], letter)
        if isinstance(letter, LinkEnding):
            if link.is_closing or not isinstance(letter.error, LinkClosed):  # only a goodbye gets an answer
                del self._links[letter.link]
            link.is_closing = True

    def _carry(self, sender: SiteRecord, direction: _Direction, letter: LinkLetter) -> None:
        now = self._clock()
        size = letter.size if isinstance(letter, PacketCopy) else 0
        due = now + direction.delay(size, now)
        if not (isinstance(letter, PacketCopy) and letter.is_keepalive):  # pings overtake a transfer, as on a socket
            direction.due = due = max(due, direction.due)
        if isinstance(letter, LinkOpening):
            direction.opens_at = due
        mail = self._mail[direction.receiver]
        if size > BULK_BYTES:
            first_byte = max(now + self.least_latency, direction.opens_at)
            mail.add(min(first_byte, due), BulkComing(letter.link, size, due))
            self._mail[sender].add(due, BulkPassed(letter.link, size))
        mail.add(due, letter)

    def _open(self, dialler: SiteRecord, key: LinkKey, address: str) -> None:
        listener = self._sites[address]
        pairs = (dialler, listener), (listener, dialler)
        directions = {one: _Direction(other, self._wire.counting_line(one, other)) for one, other in pairs}
        self._links[key] = link = _RoutedLink(directions, partial(self._cut, key), self._clock())
        if self._wire.losses is not None:
            self._wire.losses(link)

    def _cut(self, key: LinkKey, reason: str) -> None:
        if (link := self._links.pop(key, None)) is not None:
            self._note_use(link)
            for direction in link.directions.values():
                error = LinkTruncated(f"the link was cut: {reason}")
                self._mail[direction.receiver].add(max(self._clock(), direction.opens_at), LinkEnding(key, error))

    def _note_use(self, link: _RoutedLink) -> None:
        idle = self._clock() - link.used_at
        link.used_at += idle
        if idle > REST_SECONDS:
            for site in link.directions:
                count_pings(site, idle)
