"""Keeps interrupted transfers of large packets, so that they continue on the next link to the same peer.

The received part of a packet is kept for two minutes, until the peer continues it, and only in memory that nothing else
needs. For a packet that was being sent, its transfer id is kept as long as its buffers exist, or have names.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from p2pfl.errors import LinkError, LinkTruncated
from p2pfl.wire.transfer import ReceivedPart, SentPart, TransferId

__all__ = ["KEPT_PER_PEER", "KEPT_SECONDS", "Carrier", "Transfers"]

KEPT_SECONDS = 120.0  # time that a partly received packet waits for the rest
KEPT_PER_PEER = 8  # packets
_REMEMBERED = 1024  # partly sent packets, over all peers


class Carrier(Protocol):
    """A link, as far as this module needs it."""

    remote: str

    def let_go_on(self) -> bool:
        """Accept packets that have waited for their turn. True: some still wait."""

    def carries(self, transfer: TransferId) -> bool:
        """Whether a packet with this id is arriving."""

    def abort(self, error: LinkError) -> None:
        """End the link at once, and call `Transfers.ended`."""


class Timer(Protocol):
    """The result of an event loop's `call_later`."""

    def cancel(self) -> None: ...


class _Kept(NamedTuple):
    partial: ReceivedPart
    expiry: Timer


def _later(seconds: float, call: Callable[[], object]) -> Timer:
    return asyncio.get_running_loop().call_later(seconds, call)


class Transfers:
    """The unfinished transfers and the open links of one node. `reserved` is the memory that they use, in bytes."""

    def __init__(self, call_later: Callable[[float, Callable[[], object]], Timer] = _later) -> None:
        self.reserved = 0
        self._call_later = call_later
        self._links: set[Carrier] = set()
        self._waiting: dict[Carrier, None] = {}  # links with a packet that waits for its turn
        self._kept: dict[tuple[str, TransferId], _Kept] = {}  # by peer and transfer id, the oldest first
        self._begun: deque[tuple[str, SentPart]] = deque(maxlen=_REMEMBERED)

    def opened(self, link: Carrier) -> None:
        """Add a link that has started to deliver."""
        self._links.add(link)

    def ended(
        self, link: Carrier, partials: Iterable[tuple[TransferId, ReceivedPart]], begun: Iterable[SentPart]
    ) -> None:
        """Remove a link that has ended, and keep its unfinished packets in both directions."""
        self._links.discard(link)
        self._waiting.pop(link, None)
        for transfer, partial in partials:
            self._keep(link.remote, transfer, partial)
        for entry in [entry for entry in self._begun if not entry[1].alive]:
            self._begun.remove(entry)
        self._begun.extend((link.remote, packet) for packet in begun)
        self.let_others_go_on()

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

    def begun_before(self, peer: str, buffers: tuple[memoryview, ...]) -> SentPart | None:
        """The packet with these buffers that was partly sent to `peer` on an earlier link. Given only once."""
        for entry in self._begun:
            if entry[0] == peer and entry[1].has(buffers):
                self._begun.remove(entry)
                return entry[1]
        return None

    def take(self, link: Carrier, transfer: TransferId, sizes: tuple[int, ...]) -> ReceivedPart | None:
        """Take the received part of a packet that the peer continues on `link`. It is not kept any longer.

        A peer continues only packets from links that have ended. If this node has not noticed that end yet, it ends the
        old link now.
        """
        for other in [other for other in self._links if other.remote == link.remote and other is not link]:
            if other.carries(transfer):
                other.abort(LinkTruncated("the other end continues the transfers of this link on another one"))
        partial = self._forget((link.remote, transfer))
        return partial if partial is not None and partial.sizes == sizes else None

    def make_way(self, most: float) -> None:
        """Keep at most `most` bytes. The oldest parts are dropped first."""
        while self._kept and self.reserved > most:
            self._forget(next(iter(self._kept)))

    def _keep(self, peer: str, transfer: TransferId, partial: ReceivedPart) -> None:
        key = peer, transfer
        known = self._forget(key)
        if known is not None and known.received > partial.received:
            partial = known
        of_peer = [other for other in self._kept if other[0] == peer]
        for oldest in of_peer[: max(0, len(of_peer) + 1 - KEPT_PER_PEER)]:
            self._forget(oldest)
        self._kept[key] = _Kept(partial, self._call_later(KEPT_SECONDS, lambda: self._forget(key)))
        self.reserved += sum(partial.sizes)

    def _forget(self, key: tuple[str, TransferId]) -> ReceivedPart | None:
        kept = self._kept.pop(key, None)
        if kept is None:
            return None
        kept.expiry.cancel()
        self.reserved -= sum(kept.partial.sizes)
        return kept.partial

    def __repr__(self) -> str:
        return f"<Transfers {len(self._kept)} kept, {self.reserved} B; {len(self._begun)} may go on>"
