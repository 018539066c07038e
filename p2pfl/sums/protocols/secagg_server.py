"""The server's side of a secure aggregation, without I/O. It holds a sum of masked vectors, never a single one.

An invalid message of a client raises AggregationAborted, and the client counts as lost from then on. The whole session
fails if too few clients are left, or if a seed cannot be recovered from its shares. Whether it fails or not, `culprits`
has those that dealt or revealed wrong shares.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial

from p2pfl.crypto.masks import SCALAR_BYTES, agree, commitment, mask_key, public_of
from p2pfl.crypto.shares import PRIME, SharesInconsistent, combine, recover
from p2pfl.errors import AggregationAborted
from p2pfl.sums.encoding import Words
from p2pfl.sums.protocols.enlisting import ListKeeper
from p2pfl.sums.protocols.secagg_masks import SeededMask, UnmaskedSum
from p2pfl.sums.secagg import (
    HASHED_BYTES,
    SEALED_BYTES,
    SHARE_HASH_BYTES,
    AdvertisedKeys,
    AggregationSession,
    Dealt,
    Revealed,
    SessionStage,
    Verifies,
    share_hash,
)

__all__ = ["Aggregator"]


class Aggregator(ListKeeper):
    """One session. Each stage accepts answers until it is closed; closing it returns the data for the next request."""

    def __init__(self, session: AggregationSession, size: int, verifies: Verifies) -> None:
        """`size`: the length of a vector before it is encoded."""
        super().__init__(session, verifies)
        self.culprits: dict[str, str] = {}
        """The peers that have dealt or revealed wrong shares, and what they did."""
        self._stage = SessionStage.ADVERTISED
        self._dealt: dict[str, Dealt] = {}
        self._sharers: frozenset[str] = frozenset()
        self.commitments: dict[str, bytes] = {}
        """The hashes of the sharers' own seeds, by id."""
        self._numel = size
        self.size = session.terms.encoding.size(size)
        """The words of a masked vector; see `shorten`."""
        self._sum: Words | None = None
        self._filled = 0  # leading words of the sum; the others are undefined, which saves a pass that zeroes them
        self.masked: dict[str, bytes] = {}
        """The hashes of the masked vectors in the sum, by sender."""
        self.survivors: frozenset[str] = frozenset()
        """The clients whose vectors are in the sum. Empty before `close_sum`."""
        self._confirmation = b""  # the statement about the survivors that clients sign
        self.confirmations: dict[str, str] = {}
        """The signatures on the set of survivors, by peer. A client reveals only after it has seen its neighbours'."""
        self.revealed: dict[str, Revealed] = {}
        """The shares that have come so far, by sender."""
        self.removed: list[SeededMask] = []
        """The masks that undo those which are left in the sum; see `unmasking`."""
        self.lost_seeds: list[bytes] = []
        """The seeds of the lost clients' mask keys, in the order of their ids."""

    # -- advertise -------------------------------------------------------------------------------------------------

    def enlist(self, peer: str, advert: AdvertisedKeys) -> None:
        self._expect(SessionStage.ADVERTISED)
        super().enlist(peer, advert)

    def close_list(self) -> tuple[AdvertisedKeys, ...]:
        self._expect(SessionStage.ADVERTISED)
        adverts = super().close_list()
        self._stage = SessionStage.SHARED
        return adverts

    # -- share -----------------------------------------------------------------------------------------------------

    def deal(self, peer: str, dealt: Dealt) -> None:
        """Accept a client's encrypted shares for its neighbours."""
        self._expect(SessionStage.SHARED)
        self._signed(peer, "share", dealt.body, dealt.signature)
        if set(dealt.sealed) != set(self.roster.neighbours(peer)):
            raise AggregationAborted("has not sent shares to exactly its neighbours", culprits=(peer,))
        # Without the hashes, nobody could tell whether a wrong share is the fault of its dealer or of its holder.
        if any(len(sealed) != HASHED_BYTES for sealed in dealt.sealed.values()):
            raise AggregationAborted("has sent shares of the wrong size, or without their hashes", culprits=(peer,))
        self._dealt[peer] = dealt
        self.commitments[peer] = dealt.commitment

    def close_shares(self) -> list[int]:
        """The clients that have shared, by number in the list."""
        self._expect(SessionStage.SHARED)
        self._sharers = frozenset(self._dealt)
        self._enough(self._sharers, "have shared")
        self._stage = SessionStage.MASKED
        return self.roster.indices(self._sharers)

    def sealed_for(self, peer: str) -> dict[str, bytes]:
        """The encrypted shares that a client's neighbours have sent for it."""
        return {owner: self._dealt[owner].sealed[peer] for owner in self._dealers(peer)}

    # -- mask ------------------------------------------------------------------------------------------------------

    def shorten(self, ranges: bytes) -> bool:
        """Expect no tensor that nobody has changed. Returns whether there is one. Raises RemoteProtocolError."""
        whole, self.size = self.size, self.session.terms.encoding.size(self._numel, ranges)
        return self.size < whole

    def add(self, peer: str, words: Words, digest: bytes, signature: str) -> None:
        """Add a masked vector to the sum, and keep its hash. Rejected after the sum is closed."""
        if not self._fits(words):
            raise AggregationAborted("has sent a vector of the wrong size", culprits=(peer,))
        self.announce(peer, digest, signature)
        self.add_piece(0, words)

    def add_piece(self, start: int, words: Words) -> None:
        """Add the next words of a vector. Unless the whole vector is then announced, the sum needs `start_over`."""
        self._expect(SessionStage.MASKED)
        if self._sum is None:
            self._sum = self.session.terms.ring.empty(self.size)
        assert start <= self._filled, "each vector comes from front to back"
        target = self._sum[start : start + len(words)]
        filled = self._filled - start
        target[:filled] += words[:filled]
        target[filled:] = words[filled:]
        self._filled = max(self._filled, start + len(words))

    def start_over(self) -> None:
        """Empty the sum. The clients may then send their vectors again."""
        self._expect(SessionStage.MASKED)
        self._filled = 0
        self.masked.clear()

    def _fits(self, words: Words) -> bool:
        return words.shape == (self.size,) and words.dtype == self.session.terms.ring.dtype

    def announce(self, peer: str, digest: bytes, signature: str) -> None:
        """Keep the hash of a masked vector that others add up; see `adopt`."""
        self._expect(SessionStage.MASKED)
        self._signed(peer, "mask", (self.roster.sid, digest), signature)
        if peer not in self._sharers or peer in self.masked:
            raise AggregationAborted("has sent a vector that was not asked for", culprits=(peer,))
        self.masked[peer] = digest

    def adopt(self, total: Words, peers: Iterable[str]) -> None:
        """Take the sum of the announced vectors of these clients. All others count as lost. `total` is only read."""
        self._expect(SessionStage.MASKED)
        if not self._fits(total):
            raise AggregationAborted("the sum of the slices has the wrong size")
        self._sum = total
        self.masked = {peer: self.masked[peer] for peer in peers}

    def check_losses(self) -> None:
        """Raise AggregationAborted if a lost client's masks cannot be removed. The others may enter a new session.

        Those masks depend on the digests of equal values. No client may reveal these, since a value can be guessed
        from its digest.
        """
        if len(self.masked) < len(self._sharers) and self.roster.equal_values:
            raise AggregationAborted("a site was lost from a sum with tensors that are equal everywhere")

    def close_sum(self) -> list[int]:
        """The clients whose vectors are in the sum, by number in the list."""
        self._expect(SessionStage.MASKED)
        self.survivors = frozenset(self.masked)
        self._enough(self.survivors, "have sent a vector")
        self.roster.check_sum(self.survivors)
        self.check_losses()
        self._confirmation = self.roster.confirmation(self.survivors)
        self._stage = SessionStage.CONFIRMED
        return self.roster.indices(self.survivors)

    @property
    def masked_total(self) -> Words:
        """The closed sum, with its masks still on. Nothing writes to it any more."""
        assert self._sum is not None, "a closed sum has vectors"
        return self._sum

    def take_over(
        self,
        adverts: Iterable[AdvertisedKeys],
        commitments: Mapping[str, bytes],
        survivors: Sequence[int],
        hashes: Sequence[bytes],
        total: Words | None,
        share_digests: Mapping[str, bytes],
    ) -> None:
        """Go on from another server's `close_sum`. Raises AggregationAborted for a sum that it cannot have closed.

        Without its `total`, only the masks can be recovered.
        """
        for advert in adverts:
            self.enlist(advert.peer, advert)
        self.close_list()
        self.commitments = dict(commitments)
        self.share_digests = dict(share_digests)
        self._sharers = frozenset(commitments)
        self.survivors = self.roster.chosen(survivors)
        is_listed = all(peer in self.roster for peer in self._sharers)
        fits = len(hashes) == len(survivors) and (total is None or self._fits(total))
        have_shared = self.survivors <= self._sharers and self.share_digests.keys() == self._sharers
        if not (is_listed and have_shared and fits):
            raise AggregationAborted("the sum that is taken over does not fit its list of sites")
        self._sum = total
        self.masked = {self.roster.peers[index]: digest for index, digest in zip(survivors, hashes, strict=True)}
        self._confirmation = self.roster.confirmation(self.survivors)
        self._stage = SessionStage.CONFIRMED

    # -- confirm ---------------------------------------------------------------------------------------------------

    def confirm(self, peer: str, signature: str) -> None:
        """Accept a client's signature on the set of clients that sent a vector."""
        self._expect(SessionStage.CONFIRMED)
        if peer not in self.survivors or not self._verifies(peer, self._confirmation, signature):
            raise AggregationAborted("has not signed the set of sites that sent a vector", culprits=(peer,))
        self.confirmations[peer] = signature

    def close_confirmations(self) -> frozenset[str]:
        """The clients that may be asked to reveal: those that confirmed, or without consistency all in the sum."""
        self._expect(SessionStage.CONFIRMED)
        active = self.session.terms.resilience.active
        if active:  # with fewer, all would refuse, and the same updates may still enter another sum
            self._enough(self.confirmations, "have confirmed")
        self._stage = SessionStage.DECIDED
        return frozenset(self.confirmations) if active else self.survivors

    # -- reveal ----------------------------------------------------------------------------------------------------

    def reveal(self, peer: str, revealed: Revealed) -> None:
        """Accept a client's shares."""
        self._expect(SessionStage.DECIDED)
        self._signed(peer, "reveal", (self.roster.sid, *revealed.body), revealed.signature)
        others = set(self.roster.neighbours(peer)) & self._sharers
        shares = (*revealed.own.values(), *revealed.mask.values())
        fits = all(len(share) == SCALAR_BYTES and _number(share) < PRIME for share in shares)
        if (
            not fits
            or peer not in self.survivors
            or set(revealed.own) != {peer, *(others & self.survivors)}
            or set(revealed.mask) != others - self.survivors
        ):
            raise AggregationAborted("has not revealed exactly the shares that were asked for", culprits=(peer,))
        self.revealed[peer] = revealed

    def close_reveals(self) -> None:
        """Raise AggregationAborted if too few have revealed."""
        self._enough(self.revealed, "have helped to unmask")

    def unmask(self) -> UnmaskedSum:
        """The sum of the vectors of all survivors. Raises AggregationAborted.

        Reading it computes one mask for each survivor, and several for each lost client.
        """
        for _ in self.unmasking():
            pass
        return UnmaskedSum(self.masked_total, self.removed, self.roster.binding)

    def unmasking(self) -> Iterator[None]:
        """Recover the seeds, in steps of a few milliseconds. Afterwards, `unmask` returns at once."""
        if self._stage == SessionStage.OVER:
            return
        self._expect(SessionStage.DECIDED)
        for mask in self._left_over():
            self.removed.append(mask)
            yield
        self._stage = SessionStage.OVER

    def _left_over(self) -> Iterator[SeededMask]:
        """The masks that are still in the sum, to be removed."""
        for owner in sorted(self.survivors):
            yield SeededMask(self._seed(owner).to_bytes(SCALAR_BYTES, "little"), added=False)
        for owner in sorted(self._sharers - self.survivors):
            seed = self._seed(owner)
            self.lost_seeds.append(seed.to_bytes(SCALAR_BYTES, "little"))
            private = mask_key(seed)
            for peer in self.roster.neighbours(owner):
                if peer in self.survivors:
                    yield SeededMask(agree(private, self.roster[peer].parts[1]), added=peer > owner)

    def _seed(self, owner: str) -> int:
        """The own seed of a survivor, or the seed of a lost client's mask key. Records who has sent wrong shares."""
        holders = {place: peer for peer, place in self.roster.holders(owner).items() if peer in self.revealed}
        if self._is_seed(owner, seed := combine(self._shares(owner, holders))):
            return seed
        threshold = self.roster.plan.threshold
        trusted = {place: peer for place, peer in holders.items() if peer not in self._false_revealers}
        has_enough = len(trusted) >= threshold
        if has_enough and self._is_seed(owner, seed := combine(self._shares(owner, trusted))):
            return seed
        if has_enough:  # all are as it has dealt them
            self.culprits.setdefault(owner, "has sent wrong shares of its own seed")
        try:  # a false revealer's share of this seed may be right
            seed, _ = recover(self._shares(owner, holders), threshold, partial(self._is_seed, owner))
        except SharesInconsistent as error:
            raise self._lost(len(holders)) from error
        return seed

    def _shares(self, owner: str, holders: Mapping[int, str]) -> dict[int, int]:
        if owner in self.survivors:
            return {place: _number(self.revealed[peer].own[owner]) for place, peer in holders.items()}
        return {place: _number(self.revealed[peer].mask[owner]) for place, peer in holders.items()}

    def _is_seed(self, owner: str, seed: int) -> bool:
        if owner in self.survivors:
            return commitment(seed) == self.commitments[owner]
        return public_of(mask_key(seed)) == self.roster[owner].parts[1]

    # -- wrong shares ----------------------------------------------------------------------------------------------

    @cached_property
    def share_digests(self) -> dict[str, bytes]:
        """For each sharer, a hash of the hashes of the shares that it has to reveal. Valid once the sum is closed."""
        digests = {}
        for holder in sorted(self._sharers):
            hashes = [self._dealt_hash(owner, holder) for owner in self._dealers(holder)]
            digests[holder] = hashlib.sha256(b"".join(hashes)).digest()
        return digests

    def _dealers(self, holder: str) -> list[str]:
        return [owner for owner in self.roster.neighbours(holder) if owner in self._sharers]

    def _dealt_hash(self, owner: str, holder: str) -> bytes:
        hashes = self._dealt[owner].sealed[holder][SEALED_BYTES:]
        return hashes[:SHARE_HASH_BYTES] if owner in self.survivors else hashes[SHARE_HASH_BYTES:]

    @cached_property
    def _false_revealers(self) -> set[str]:
        """Those that have revealed other shares than they were dealt. They become culprits when this is first read."""
        found = set()
        for holder in sorted(self.revealed):
            shares = {**self.revealed[holder].own, **self.revealed[holder].mask}
            hashes = [share_hash(shares[owner]) for owner in self._dealers(holder)]
            if hashlib.sha256(b"".join(hashes)).digest() != self.share_digests[holder]:
                self.culprits[holder] = "has revealed wrong shares"
                found.add(holder)
        return found

    def _lost(self, count: int) -> AggregationAborted:
        """The error for a seed that `count` shares do not give."""
        threshold = self.roster.plan.threshold
        if count < threshold:
            return AggregationAborted(f"only {count} shares of a seed have come; {threshold} are needed")
        error = AggregationAborted("too few right shares are left")
        error.culprits = tuple(self.culprits)  # their ids stay out of the text, where the leader puts their names
        return error

    # -- shared by all stages --------------------------------------------------------------------------------------

    def _expect(self, stage: SessionStage) -> None:
        if self._stage != stage:
            raise AggregationAborted(f"this message came in stage {self._stage.name}; it belongs to {stage.name}")

    def _signed(self, peer: str, stage: str, body: tuple[object, ...], signature: str) -> None:
        if peer not in self.roster or not self._verifies(peer, self.session.statement(stage, *body), signature):
            raise AggregationAborted(f"has not signed its message in stage {stage}", culprits=(peer,))


def _number(share: bytes) -> int:
    return int.from_bytes(share, "little")
