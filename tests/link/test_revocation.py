"""Links end soon after trust has dropped the peer, and not because of a file that is being saved."""

import asyncio
from types import SimpleNamespace
from typing import Any

from p2pfl.errors import LinkRefused, UntrustedPeer
from p2pfl.link.revocation import REVIEW_SECONDS, Revocation
from p2pfl.link.trust import TrustPolicy


class Fickle(TrustPolicy):
    dropped: frozenset[str] = frozenset()

    def admit(self, peer_id: str, label: str | None) -> None:
        """Everybody."""

    def recheck(self, peer_id: str) -> None:
        if peer_id in self.dropped:
            raise UntrustedPeer(f"{peer_id} is off the list")


class Links(list[Any]):
    def __init__(self, *names: str) -> None:
        self.ended: dict[str, str] = {}
        super().__init__(
            SimpleNamespace(remote=name, abort=lambda error, name=name: self.end(name, error)) for name in names
        )

    def end(self, name: str, error: Exception) -> None:
        assert isinstance(error, LinkRefused)
        self.ended[name] = str(error)
        self[:] = [link for link in self if link.remote != name]


async def test_a_link_ends_when_its_peer_is_dropped() -> None:
    trust, links = Fickle(), Links("alice", "bob")
    revocation = Revocation(trust, lambda: links)
    revocation.watch()
    revocation.watch()
    await asyncio.sleep(10 * REVIEW_SECONDS)
    assert not links.ended
    trust.dropped = frozenset({"alice"})
    await asyncio.sleep(3 * REVIEW_SECONDS)
    assert links.ended == {"alice": "it is no longer trusted: alice is off the list"}


async def test_a_list_that_is_just_being_saved_ends_nothing() -> None:
    trust, links = Fickle(), Links("alice")
    Revocation(trust, lambda: links).watch()
    await asyncio.sleep(0.5 * REVIEW_SECONDS)
    trust.dropped = frozenset({"alice"})
    await asyncio.sleep(REVIEW_SECONDS)
    trust.dropped = frozenset()
    await asyncio.sleep(5 * REVIEW_SECONDS)
    assert not links.ended


async def test_without_links_nothing_is_reviewed() -> None:
    links = Links("alice")
    revocation = Revocation(Fickle(), lambda: links)
    revocation.watch()
    links.clear()
    await asyncio.sleep(2 * REVIEW_SECONDS)
    assert revocation._timer is None
