"""Shamir's secret sharing: a few clients compute the sum of their vectors, as long as most of them stay.

Each entry of a vector is the value at 0 of a polynomial modulo 2^31 - 1, which is otherwise random. Each client gets
the values of all polynomials at its own point. The sum of these is its share of the sum of the vectors, and any
`threshold` such shares give the sum. Fewer reveal nothing. A. Shamir: "How to Share a Secret", Communications of the
ACM 22(11), 1979, https://doi.org/10.1145/359168.359176. That one can compute with shares is shown in M. Ben-Or, S.
Goldwasser, A. Wigderson: "Completeness Theorems for Non-Cryptographic Fault-Tolerant Distributed Computation", STOC
1988, https://doi.org/10.1145/62212.62213.

This module extends additive.py to clients that drop out. The vector of a client that is lost before it has shared is
left out; afterwards it is part of the sum. Each client adds up shares only once, for one set of clients, and the
threshold is more than half of all. So the server cannot learn two different sums.

Among more sums of shares than the threshold, a wrong one is noticed, and up to half of the surplus is corrected. Nobody
can tell whether its sender has added wrongly, or was dealt a wrong share.
"""

from collections.abc import Callable, Iterator, Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.masks import seal
from p2pfl.crypto.shares import SharesInconsistent, combine, correct
from p2pfl.errors import AggregationAborted
from p2pfl.sums.encoding import Words
from p2pfl.sums.protocols.additive import Adder, Splitter

__all__ = ["FIELD", "Interpolator", "Sharer"]

FIELD = 2**31 - 1
"""The prime modulus of shares. Its upper half stands for the negative numbers."""
_CHUNK = 1 << 16  # entries that are computed at once
_CONTRADICTION = "the sums of shares contradict each other; at least one site sent a wrong one"

Numbers = npt.NDArray[np.uint64]


class Sharer(Splitter):
    """The client's side of one session."""

    def splitting(self, words: Words) -> Iterator[bytes]:
        """Yields an encrypted share for each of `others`, and empty bytes after steps in between."""
        self._begin_sharing(words)
        secret = (words.view("<i4") % FIELD).view("<u4")
        drawn = (uniform(self._signer.draw, len(words)) for _ in range(self.roster.plan.threshold - 1))
        coefficients = [secret, *drawn]
        for other in (*self.others, self.me):
            share = np.empty_like(words)
            for start in range(0, len(words), _CHUNK):
                part = slice(start, start + _CHUNK)
                share[part] = evaluated([each[part] for each in coefficients], self.roster.place(other))
                yield b""
            if other == self.me:
                self._held = share
            else:
                yield seal(self._agreed(other), self.roster.sum_id, self.me, other, share.tobytes())

    def _givers(self, dealers: Sequence[int]) -> tuple[str, ...]:
        chosen = self.roster.chosen(dealers)
        least = self.roster.plan.threshold
        if self.me not in chosen or len(chosen) < least:
            raise AggregationAborted(
                f"{len(chosen)} sites are reported to have shared; {least} are needed, including us"
            )
        self._floors.admit_part(chosen, self.roster.peers)
        return tuple(peer for peer in self.others if peer in chosen)

    def _add(self, held: Words, share: Words) -> None:
        np.remainder(held.astype(np.uint64) + share, FIELD, out=held, casting="unsafe")


class Interpolator(Adder):
    """The server's side: it needs the sums of `threshold` clients."""

    def __init__(self, *session: object) -> None:
        super().__init__(*session)  # type: ignore[arg-type]  # the same arguments as an Adder
        self._sums: dict[str, Words] = {}

    def close_shares(self) -> list[int]:
        self._enough(self._dealt, "have shared")
        return self.roster.indices(self._dealt)

    def _take(self, peer: str, words: Words) -> None:
        self._sums[peer] = words

    def totalling(self) -> Iterator[None]:
        """Compute the sum, in steps of a few milliseconds.

        Raises AggregationAborted if shares contradict each other, and too few are left to find the wrong ones.
        """
        self._enough(self._sums, "have added up")
        for start in range(0, self.size, _CHUNK):
            part = slice(start, start + _CHUNK)
            total = self._agreed_total(part)
            self._sum[part] = np.where(total > FIELD // 2, total + (2**32 - FIELD), total)
            yield

    def total(self) -> Words:
        """The sum of the vectors of all clients that have shared. Valid after `totalling`."""
        return self._sum

    def _agreed_total(self, part: slice) -> Numbers:
        """The total on which all sums agree that are not in `passed_over`. Adds to these until they do."""
        threshold = self.roster.plan.threshold
        while True:
            peers = sorted(self._sums.keys() - self.passed_over)
            total = self._interpolated(peers[:threshold], part)
            differing = np.flatnonzero(total != self._interpolated(peers[-threshold:], part))
            if not len(differing):
                return total
            self.passed_over |= self._wrong_at(part.start + int(differing[0]))
            if 2 * len(self.passed_over) > len(self._sums) - threshold:
                raise AggregationAborted(_CONTRADICTION)

    def _wrong_at(self, entry: int) -> set[str]:
        """The clients whose sums are wrong in one entry."""
        shares = {self.roster.place(peer): int(words[entry]) % FIELD for peer, words in self._sums.items()}
        try:
            _, places = correct(shares, self.roster.plan.threshold, FIELD)
        except SharesInconsistent as error:
            raise AggregationAborted(_CONTRADICTION) from error
        return {peer for peer in self._sums if self.roster.place(peer) in places}

    def _interpolated(self, peers: Sequence[str], part: slice) -> Numbers:
        """The values of the polynomials at 0."""
        places, total = [self.roster.place(peer) for peer in peers], np.zeros(1, dtype=np.uint64)
        for place, peer in zip(places, peers, strict=True):
            weight = combine({each: int(each == place) for each in places}, FIELD)
            total = total + self._sums[peer][part].astype(np.uint64) * np.uint64(weight) % np.uint64(FIELD)
        return total % np.uint64(FIELD)


def uniform(draw: Callable[[int], bytes], count: int) -> Words:
    """`count` uniformly random elements of the field."""
    found: Words = np.full(count, FIELD, dtype="<u4")
    while len(left := np.flatnonzero(found == FIELD)):  # not an element: draw again
        found[left] = np.frombuffer(draw(found.itemsize * len(left)), found.dtype) & FIELD
    return found


def evaluated(coefficients: Sequence[Words], at: int) -> Numbers:
    """The values at a small point of one polynomial for each entry. The constant coefficients come first."""
    values: Numbers = np.zeros(len(coefficients[0]), dtype=np.uint64)
    for each in reversed(coefficients):
        values *= np.uint64(at)
        values += each
        values %= np.uint64(FIELD)
    return values
