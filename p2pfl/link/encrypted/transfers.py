"""Keeps what has arrived of large packets, so that they continue on the next link to the same peer.

After a break, a node keeps the parts of interrupted packets. From then on it also keeps the peer's latest whole
requests and statements: their sender cannot know that they have arrived, and repeats them on each link. On a line that
breaks again and again, they would leave no time for anything else.

All of it is dropped once the line has been calm for two minutes, or if other packets need the memory.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Protocol

from p2pfl.errors import LinkError, LinkTruncated
from p2pfl.wire.transfer import PartOffer, Prefix, ReceivedPart

__all__ = ["KEPT_PER_PEER", "KEPT_SECONDS", "KEPT_WHOLE", "Carrier", "Transfers"]

KEPT_SECONDS = 120.0  # a line that is back later has cost its site the round anyway
KEPT_PER_PEER = 64  # interrupted packets; so many can be under way on one link
KEPT_WHOLE = 3  # packets of one peer; a neighbour in gossip repeats its models of so many rounds


class Carrier(Protocol):
    """A link, as far as this module needs it."""

    remote: str
    channel_id: bytes

    @property
    def is_transferring(self) -> bool:
        """Whether buffers are under way, in either direction."""

    def let_go_on(self) -> bool:
        """Accept packets that have waited for their turn. True: some still wait."""

    def offers(self) -> Iterable[PartOffer]:
        """The offers of the parts that have arrived so far."""

    def recall_offers(self, broken: bytes) -> None:
        """Ask the peer for new offers, because the link with this channel id has broken."""

    def carries(self, prefix: Prefix) -> bool:
        """Whether a packet with this prefix is arriving."""

    def abort(self, error: LinkError) -> None:
        """End the link at once, and call `Transfers.ended`."""


class Timer(Protocol):
    """The result of an event loop's `call_later`."""

    def cancel(self) -> None: ...


@dataclass(slots=True)
class _RoughLine:
    """The line to a peer, after a break."""

    parts: list[ReceivedPart]  # the oldest first
    expiry: Timer


def _later(seconds: float, call: Callable[[], object]) -> Timer:
    return asyncio.get_running_loop().call_later(seconds, call)


class Transfers:
    """The kept parts and the open links of one node. `reserved` is the memory that the parts use, in bytes."""

    def __init__(self, call_later: Callable[[float, Callable[[], object]], Timer] = _later) -> None:
        self.reserved = 0
        self._call_later = call_later
        self._links: dict[str, list[Carrier]] = {}  # by peer
        self._waiting: dict[Carrier, None] = {}  # links with a packet that waits for its turn
        self._rough: dict[str, _RoughLine] = {}  # by peer; the one that broke longest ago is first

    def opened(self, link: Carrier) -> None:
        """Add a link that has started to deliver."""
        self._links.setdefault(link.remote, []).append(link)

    def ended(self, link: Carrier, partials: Iterable[ReceivedPart], *, is_broken: bool) -> None:
        """Remove a link that has ended, and keep its unfinished packets. `is_broken`: there was no goodbye."""
        peer = link.remote
        if others := [other for other in self._links.pop(peer, ()) if other is not link]:
            self._links[peer] = others
        self._waiting.pop(link, None)
        parts = list(partials)
        if parts or is_broken:
            self._prolong(peer)
        if is_broken:
            for other in others:
                other.recall_offers(link.channel_id)
        for part in parts:
            self.keep(peer, part)
        self.let_others_go_on()

    def end_broken(self, link: Carrier, channel_id: bytes) -> None:
        """End another link of the same peer, which has found it broken before this node has."""
        for other in tuple(self._links.get(link.remote, ())):
            if other is not link and other.channel_id == channel_id:
                other.abort(LinkTruncated("the other end has lost this link"))

    def wait(self, link: Carrier) -> None:
        """Note that a packet on this link waits for its turn."""
        self._waiting[link] = None

    def let_others_go_on(self) -> None:
        """Let waiting packets continue after another one has ended, because there may be memory now.

        The oldest is first.
        """
        for link in tuple(self._waiting):
            if link in self._waiting and not link.let_go_on():
                self._waiting.pop(link, None)

    def is_rough(self, peer: str) -> bool:
        """Whether a link to this peer has broken recently."""
        return peer in self._rough

    def keep(self, peer: str, part: ReceivedPart) -> None:
        """Keep a part from a peer whose line `is_rough`. The oldest of its kind makes way."""
        line = self._rough[peer]
        line.parts.append(part)
        self.reserved += sum(part.sizes)
        alike = [other for other in line.parts if other.is_whole == part.is_whole]
        if len(alike) > (KEPT_WHOLE if part.is_whole else KEPT_PER_PEER):
            self._drop(line, alike[0])

    def kept_offers(self, peer: str) -> list[PartOffer]:
        """The offers of the parts that are kept for this peer."""
        line = self._rough.get(peer)
        return [] if line is None else [part.offer() for part in line.parts]

    def offers(self, peer: str) -> Iterator[PartOffer]:
        """The offers for a new link to this peer, also of what is arriving on links whose end is not yet noticed."""
        yield from self.kept_offers(peer)
        for link in self._links.get(peer, ()):
            yield from link.offers()

    def take(self, link: Carrier, prefix: Prefix, sizes: tuple[int, ...]) -> ReceivedPart | None:
        """Take the part of a packet that the peer continues on `link`. It is not kept any longer.

        If another link carries the packet, that one ends now. It is dead, or would bring a second copy.
        """
        for other in tuple(self._links.get(link.remote, ())):
            if other is not link and other.carries(prefix):
                other.abort(LinkTruncated("the other end continues the transfers of this link on another one"))
        if (line := self._rough.get(link.remote)) is None:
            return None
        for part in line.parts:
            if part.offered == prefix and part.sizes == sizes:
                self._drop(line, part)
                return replace(part, received=prefix.length)  # the sender has compared only these bytes with its own
        return None

    def make_way(self, most: float) -> None:
        """Keep at most `most` bytes. The oldest parts are dropped first."""
        for line in self._rough.values():
            while line.parts and self.reserved > most:
                self._drop(line, line.parts[0])

    def _prolong(self, peer: str) -> None:
        before = self._rough.pop(peer, None)
        if before is not None:
            before.expiry.cancel()
        expiry = self._call_later(KEPT_SECONDS, lambda: self._expire(peer))
        self._rough[peer] = _RoughLine([] if before is None else before.parts, expiry)

    def _expire(self, peer: str) -> None:
        """A transfer may take longer than the parts are kept, and the next break would then lose all of them."""
        if any(link.is_transferring for link in self._links.get(peer, ())):
            self._prolong(peer)
        else:
            self.reserved -= sum(sum(part.sizes) for part in self._rough.pop(peer).parts)

    def _drop(self, line: _RoughLine, part: ReceivedPart) -> None:
        line.parts.remove(part)
        self.reserved -= sum(part.sizes)

    def __repr__(self) -> str:
        return f"<Transfers {sum(len(line.parts) for line in self._rough.values())} kept, {self.reserved} B>"
