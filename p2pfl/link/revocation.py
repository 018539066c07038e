"""Ends links to peers that the trust policy no longer admits."""

import asyncio
from collections.abc import Callable, Sequence

from p2pfl.errors import LinkRefused, UntrustedPeer
from p2pfl.link.base import Link
from p2pfl.link.trust import TrustPolicy

__all__ = ["REVIEW_SECONDS", "Revocation"]

REVIEW_SECONDS = 1.0


class Revocation:
    """Checks every open link against the trust policy, every second while there are any.

    A link ends only after two failed checks in a row, because an editor may just be saving an allow list.
    """

    def __init__(self, trust: TrustPolicy, links: Callable[[], Sequence[Link]]) -> None:
        self._trust = trust
        self._links = links
        self._doubted: set[str] = set()  # peer ids that failed the last check
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Start the checks. Call this for every new link."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REVIEW_SECONDS, self._review)

    def _review(self) -> None:
        self._timer = None
        links, doubted = self._links(), set()
        for link in links:
            try:
                self._trust.recheck(link.remote)
            except UntrustedPeer as error:
                doubted.add(link.remote)
                if link.remote in self._doubted:
                    link.abort(LinkRefused(f"it is no longer trusted: {error}"))
        self._doubted = doubted
        if links:
            self.watch()
