"""Steps that all masked sums without dropouts share: a key at the start, signed summands at the end.

The module has both sides, without I/O. additive.py and neighbourhood.py add the steps in between. The list, keys and
signatures are those of secagg.py: two clients agree on the same key only if both have seen the same list and session
parameters. Each stage happens once. If a client is lost after the list is closed, the session fails.
"""

from collections.abc import Collection, Sequence

import numpy as np

from p2pfl.crypto.masks import agree, check_distinct, public_of
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted
from p2pfl.sums.encoding import Words
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.enlisting import ListedClient, ListKeeper
from p2pfl.sums.secagg import KEY_BYTES, AdvertisedKeys, AggregationSession, SessionStage, Verifies

__all__ = ["Collector", "Party"]


class Party(ListedClient):
    """The side of a node whose vector is part of the sum, in one session."""

    def __init__(self, session: AggregationSession, signer: Signer, floors: SiteMinimums, scale: float = 1.0) -> None:
        super().__init__(session, signer, floors, scale)
        self._key = bytearray(signer.draw(KEY_BYTES))
        keys = public_of(self._key) + signer.draw(2 * KEY_BYTES)  # one key is enough: the rest is random
        self._advertise(keys)

    @property
    def others(self) -> tuple[str, ...]:
        """All clients of the list except this one, sorted by id."""
        return tuple(peer for peer in self.roster.peers if peer != self.me)

    def join(self, adverts: Sequence[AdvertisedKeys], threshold: int = 0) -> None:
        """Check the whole list. Raises AggregationAborted."""
        self._expect(SessionStage.ADVERTISED)
        self._accept(adverts, threshold)
        check_distinct([self._agreed(other) for other in self.others])
        self.stage = SessionStage.SHARED

    def fix_ranges(self, ranges: bytes) -> None:
        """Accept the packed ranges of the sum. Raises AggregationAborted if we have accepted others."""
        if self.roster.ranges not in (b"", ranges):
            raise AggregationAborted("we got a second, different list of ranges")
        self.roster.ranges = ranges

    def sign(self, digest: bytes) -> str:
        """Our signature on the hash of our contribution to the sum."""
        return self._signer.sign(self.session.statement("sum", self.roster.sid, digest))

    def wipe(self) -> None:
        """End the session, and overwrite our key."""
        self._key[:] = bytes(len(self._key))
        self.stage = SessionStage.OVER

    def _partners(self) -> Sequence[str]:
        return self.others

    def _agreed(self, other: str) -> bytes:
        if self.stage == SessionStage.OVER:
            raise AggregationAborted("the session is over, and its key has been deleted")
        return agree(self._key, self.roster[other].parts[0])

    def _advance(self, before: SessionStage, after: SessionStage) -> None:
        self._expect(before)
        self.stage = after


class Collector(ListKeeper):
    """The side of the node that receives the sum. It adds up all contributions."""

    def __init__(self, session: AggregationSession, size: int, verifies: Verifies) -> None:
        """`size`: number of integers in an encoded vector."""
        super().__init__(session, verifies)
        self.size = size
        self._sum: Words = np.zeros(size, dtype=session.terms.ring.dtype)
        self.added: dict[str, bytes] = {}
        """The hashes of the contributions in the sum, by sender."""

    def shorten(self, size: int) -> None:
        """Expect only so many integers, since the ranges show tensors that nobody has changed."""
        self.size = size
        self._sum = self._sum[:size]

    def add(self, peer: str, words: Words, digest: bytes, signature: str) -> None:
        """Add a client's contribution to the sum, and keep its hash."""
        statement = self.session.statement("sum", self.roster.sid, digest)
        if peer not in self.roster or peer in self.added or not self._verifies(peer, statement, signature):
            raise AggregationAborted("has not signed a contribution that was asked for", culprits=(peer,))
        if words.shape != self._sum.shape or words.dtype != self._sum.dtype:
            raise AggregationAborted("has sent a contribution of the wrong size", culprits=(peer,))
        self._take(peer, words)
        self.added[peer] = digest

    def _take(self, peer: str, words: Words) -> None:
        np.add(self._sum, words, out=self._sum)

    def total(self) -> Words:
        """The sum of all vectors. Raises AggregationAborted with the clients that have not contributed."""
        self._complete(self.added, "has not sent its contribution to the sum")
        return self._sum

    def _complete(self, there: Collection[str], what: str) -> None:
        gone = tuple(peer for peer in self.roster.peers if peer not in there)
        if gone:
            raise AggregationAborted(what, culprits=gone)

    def __repr__(self) -> str:
        kind, count = type(self).__name__, len(self._adverts)
        return f"<{kind} of session {self.session.nonce[:8]}, {len(self.added)} of {count} added>"
