"""Additive secret sharing: a few clients compute the sum of their vectors, and learn nothing else about each other.

Each vector is split into as many shares as there are clients. All but one are uniformly random words, and
together they add up to the vector. Each client gets one share of every vector, adds its shares up, and sends the sum to
the server. Each of these sums looks random, but together they are the sum of the vectors. The method is as old as
secret sharing: J. C. Benaloh: "Secret Sharing Homomorphisms: Keeping Shares of a Secret Secret", CRYPTO 1986,
https://doi.org/10.1007/3-540-47721-7_19. FederatedScope has it as `use_ss`.

A client sends n - 1 encrypted shares, and the server forwards each to its receiver. A share opens only if both clients
have seen the same list and trained from the same model. unanimous.py has the steps that all sums without dropouts
share.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from p2pfl.crypto.aead import TAG_BYTES
from p2pfl.crypto.masks import open_sealed, seal
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.encoding import Ring, Words
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.unanimous import Collector, Party
from p2pfl.sums.secagg import AdvertisedKeys, AggregationSession, SessionStage, Verifies

__all__ = ["MAX_CLIENTS", "RING", "Adder", "Splitter", "sealed_bytes"]

RING = Ring(64)
MAX_CLIENTS = 16
"""The largest number of clients in a session: its traffic grows with their square."""
_DRAWN_BYTES = 1 << 20  # random bytes drawn at once


def sealed_bytes(size: int, ring: Ring = RING) -> int:
    """Bytes of an encrypted share of `size` integers."""
    return size * ring.word_bytes + TAG_BYTES


class Splitter(Party):
    """The client's side of one session. Any invalid input ends the session for this client."""

    def __init__(self, session: AggregationSession, signer: Signer, floors: SiteMinimums) -> None:
        super().__init__(session, signer, floors)
        self._held: Words | None = None  # our own share, later the sum of our shares

    def join(self, adverts: Sequence[AdvertisedKeys], threshold: int = 0) -> None:
        if len(adverts) > MAX_CLIENTS:
            count = len(adverts)
            raise AggregationAborted(f"the list has {count} sites; additive sharing allows at most {MAX_CLIENTS}")
        super().join(adverts, threshold)

    def splitting(self, words: Words) -> Iterator[bytes]:
        """Encrypt one share for each of `others`, one in each step.

        Turns `words` into our own share, which is not sent.
        """
        self._begin_sharing(words)
        for other in self.others:
            share = bytearray()
            while (left := words.nbytes - len(share)) > 0:
                share += self._signer.draw(min(left, _DRAWN_BYTES))
            np.subtract(words, self.session.terms.ring.array(memoryview(share)), out=words)
            yield seal(self._agreed(other), self.roster.sum_id, self.me, other, bytes(share))
        self._held = words

    def _begin_sharing(self, words: Words) -> None:
        self._advance(SessionStage.SHARED, SessionStage.MASKED)
        ring = self.session.terms.ring
        if words.dtype != ring.dtype:
            raise ValueError(f"shares are integers of {ring.bits} bits, not {words.dtype}")

    def adding(self, sealed: Sequence[bytes | memoryview], dealers: Sequence[int]) -> Iterator[None]:
        """Add the shares that others have encrypted for us, one in each step.

        `dealers`: all clients that have shared, including us, by number in the list. Raises AggregationAborted, which
        names the client if its share is invalid.
        """
        self._advance(SessionStage.MASKED, SessionStage.DECIDED)
        givers = self._givers(dealers)
        if self._held is None or len(sealed) != len(givers):
            raise AggregationAborted("the shares received do not match the list of sites that have shared")
        for other, each in zip(givers, sealed, strict=True):
            try:
                share = open_sealed(self._agreed(other), self.roster.sum_id, other, self.me, bytes(each))
            except RemoteProtocolError as error:
                raise AggregationAborted("sent us a share that cannot be decrypted", culprits=(other,)) from error
            if len(share) != self._held.nbytes:
                raise AggregationAborted("sent us a share of the wrong size", culprits=(other,))
            self._add(self._held, self.session.terms.ring.array(memoryview(share)))
            yield

    def _givers(self, dealers: Sequence[int]) -> tuple[str, ...]:
        """The other clients that have shared. Here all must have."""
        if len(self.roster.chosen(dealers)) < len(self.roster):
            raise AggregationAborted("some sites of the list have not sent shares")
        return self.others

    def _add(self, held: Words, share: Words) -> None:
        np.add(held, share, out=held)

    def total(self) -> Words:
        """The sum of our own share and those that others sent us."""
        self._advance(SessionStage.DECIDED, SessionStage.OVER)
        assert self._held is not None, "`adding` runs first"
        return self._held

    def wipe(self) -> None:
        """End the session: overwrite our key, and drop our share."""
        super().wipe()
        self._held = None


class Adder(Collector):
    """The server's side: forwards encrypted shares, and adds up the clients' sums of shares."""

    def __init__(self, session: AggregationSession, size: int, verifies: Verifies) -> None:
        super().__init__(session, size, verifies)
        self._sealed: dict[str, dict[str, memoryview]] = {}  # by receiver and sender
        self._dealt: set[str] = set()
        self.passed_over: set[str] = set()
        """The clients whose sums of shares were found wrong by `totalling`. Here none can be found."""

    def deal(self, peer: str, sealed: Sequence[memoryview]) -> None:
        """Accept a client's encrypted shares, one for each other client, sorted by id."""
        others = [other for other in self.roster.peers if other != peer]
        nbytes = sealed_bytes(self.size, self.session.terms.ring)
        fits = len(sealed) == len(others) and all(each.nbytes == nbytes for each in sealed)
        if not fits or peer in self._dealt:
            raise AggregationAborted("did not send exactly one share for each of the others", culprits=(peer,))
        self._dealt.add(peer)
        for other, each in zip(others, sealed, strict=True):
            self._sealed.setdefault(other, {})[peer] = each

    def close_shares(self) -> list[int]:
        """The clients that have sent shares, by number in the list.

        Raises AggregationAborted with those that have not.
        """
        self._complete(self._dealt, "has not sent its shares")
        return self.roster.indices(self._dealt)

    def totalling(self) -> Iterator[None]:
        """Further steps that the sum needs once all clients have added up. Here there are none."""
        return iter(())

    def sealed_for(self, peer: str) -> list[memoryview]:
        """The encrypted shares for a client, sorted by sender. They are not kept, so this works only once."""
        given = self._sealed.pop(peer)
        return [given[other] for other in sorted(given)]
