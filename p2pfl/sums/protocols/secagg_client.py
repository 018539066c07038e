"""The client's side of a secure aggregation, without I/O: messages go in, and answers come out.

The client trusts nobody. It checks every list, set and signature against its own knowledge. Anything invalid ends the
session for it, and erases its secrets. Each stage is answered once. If the same question comes again, it gets the same
answer, because the first one may have been lost. Any other question ends the session.

A vector gets two kinds of masks. Those that the client agrees with its neighbours cancel in the sum. Its own mask does
not, and comes off only if the neighbours reveal their shares of its *own seed*. For a client that is lost, they reveal
their shares of its *mask seed* instead, from which its agreed masks follow. Both seeds together would unmask its
vector, so a client reveals one share or the other for each neighbour, and never both.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from itertools import islice

import msgspec

from p2pfl.crypto.masks import (
    SCALAR_BYTES,
    agree,
    check_distinct,
    commitment,
    field_element,
    mask_key,
    open_sealed,
    public_of,
    seal,
)
from p2pfl.crypto.shares import PRIME, split
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.enlisting import ListedClient
from p2pfl.sums.protocols.secagg_masks import SeededMask
from p2pfl.sums.secagg import (
    KEY_BYTES,
    SEALED_BYTES,
    AdvertisedKeys,
    AggregationSession,
    Dealt,
    Revealed,
    SessionRoster,
    SessionStage,
    digest_of,
    share_hash,
)

__all__ = ["Client"]

_FIELD_BYTES = 48  # are drawn for an element of the field: 16 more than it has, so that the remainder is uniform
_SHARES_BYTES = 2 * SCALAR_BYTES  # a share of the own seed, then one of the mask key


class Client(ListedClient):
    """One client in one session. After any exception, the session is over for it: see `wipe`."""

    def __init__(self, session: AggregationSession, signer: Signer, floors: SiteMinimums) -> None:
        super().__init__(session, signer, floors)
        # Secrets are kept in bytearrays, so that `_forget` can overwrite them. The key that encrypts shares is not the
        # one that agrees masks: that of a lost client is revealed, and must not open the shares that it has exchanged.
        self._share_key = bytearray(signer.draw(KEY_BYTES))
        self._mask_seed = bytearray(_drawn(signer))
        self._own_seed = bytearray(_drawn(signer))
        self.commitment = commitment(_number(self._own_seed))
        self._mask_key = bytearray(mask_key(_number(self._mask_seed)))
        self._secrets: dict[str, bytearray] = {}  # keys that encrypt shares, by neighbour
        self._held: dict[str, bytearray] = {}  # shares of both seeds of our neighbours and ourselves, by owner
        self._sharers: frozenset[str] = frozenset()
        self._survivors: frozenset[str] = frozenset()
        self._masked_digest: bytes | None = None
        self._answers: dict[SessionStage, tuple[bytes, object]] = {}
        keys = public_of(self._share_key) + public_of(self._mask_key) + signer.draw(KEY_BYTES)
        self._advertise(keys)

    # -- the stages ------------------------------------------------------------------------------------------------

    def share(self, adverts: Sequence[AdvertisedKeys], *, threshold: int = 0) -> Dealt:
        """Check the whole list, and make shares of our seeds. Raises AggregationAborted."""
        asked = msgspec.json.encode([adverts, threshold])
        return self._once(SessionStage.SHARED, asked, lambda: self._deal(self._accept(adverts, threshold)))

    def _deal(self, roster: SessionRoster) -> Dealt:
        holders = roster.holders(self.me)
        threshold = roster.plan.threshold
        places = [*holders.values()]
        own = split(_number(self._own_seed), threshold, places, self._coefficient)
        mask = split(_number(self._mask_seed), threshold, places, self._coefficient)
        sealed: dict[str, bytes] = {}
        for holder, place in holders.items():
            shares = _octets(own[place]) + _octets(mask[place])
            if holder == self.me:
                self._held[self.me] = bytearray(shares)
            else:
                secret = agree(self._share_key, roster[holder].parts[0])
                self._secrets[holder] = bytearray(secret)
                sealed[holder] = seal(secret, roster.sid, self.me, holder, shares) + _hashes(shares)
        check_distinct(self._secrets.values())
        bare = Dealt(self.commitment, sealed, "")
        return Dealt(bare.commitment, sealed, self._sign("share", *bare.body))

    def receive(
        self, sharers: Sequence[int], sealed: Mapping[str, bytes], ranges: bytes = b""
    ) -> tuple[SeededMask, ...]:
        """Accept the encrypted shares of those neighbours that have also shared. Returns the masks for our vector.

        Our own comes first. `masking` adds them, with `roster.binding`. Raises AggregationAborted, with the client
        whose shares are invalid.
        """
        asked = msgspec.json.encode([list(sharers), sorted(sealed.items()), ranges])
        return self._once(SessionStage.MASKED, asked, lambda: self._unseal(sharers, sealed, ranges))

    def _unseal(self, sharers: Sequence[int], sealed: Mapping[str, bytes], ranges: bytes) -> tuple[SeededMask, ...]:
        roster = self.roster
        roster.ranges = ranges
        self._sharers = roster.chosen(sharers)
        there = [peer for peer in roster.neighbours(self.me) if peer in self._sharers]
        # We mask with exactly those neighbours whose shares we hold. A mask with any other could not be removed if that
        # one is lost.
        if self.me not in self._sharers or set(sealed) != set(there):
            raise AggregationAborted("the shares received are not exactly those of our neighbours that have shared")
        self._enough(self._sharers, "have shared")
        for peer in there:
            ciphertext, hashes = sealed[peer][:SEALED_BYTES], sealed[peer][SEALED_BYTES:]
            try:
                shares = open_sealed(self._agreed(peer), roster.sid, peer, self.me, ciphertext)
            except RemoteProtocolError as error:
                raise AggregationAborted("sent us shares that cannot be decrypted", culprits=(peer,)) from error
            if len(shares) != _SHARES_BYTES:
                raise AggregationAborted("sent us shares of the wrong size", culprits=(peer,))
            if max(_number(shares[:SCALAR_BYTES]), _number(shares[SCALAR_BYTES:])) >= PRIME:
                raise AggregationAborted("sent us shares that are not in the field", culprits=(peer,))
            if hashes != _hashes(shares):  # we would be blamed for revealing them
                raise AggregationAborted("sent us shares that do not match their hashes", culprits=(peer,))
            self._held[peer] = bytearray(shares)
        # Of each pair, the client with the lower id adds the mask and the other subtracts it, so that it cancels.
        agreed = [SeededMask(agree(self._mask_key, roster[peer].parts[1]), self.me < peer) for peer in there]
        check_distinct([mask.secret for mask in agreed])
        return (SeededMask(bytes(self._own_seed), True), *self._bound_to_equal_values(agreed))

    def _bound_to_equal_values(self, masks: list[SeededMask]) -> list[SeededMask]:
        """Masks that cancel only if the values that are announced as equal really are.

        Such values are added without weights or rounding, so a false announcement would show more than their mean.
        """
        if not self._digests or not (equal := self.roster.equal_values):
            return masks
        digest = hashlib.sha256(b"".join(self._digests.get(number, b"") for number in equal)).digest()
        return [SeededMask(hashlib.sha256(secret + digest).digest(), added) for secret, added in masks]

    def sign_masked(self, digest: bytes) -> str:
        """Our signature on the hash of our masked vector.

        Raises AggregationAborted for a second vector, since the masks would cancel in the difference of the two.
        """
        self._expect(SessionStage.MASKED)
        if self._masked_digest not in (None, digest):
            self.wipe()
            raise AggregationAborted("our value has changed since we first masked it")
        self._masked_digest = digest
        return self._sign("mask", self.roster.sid, digest)

    def confirm(self, survivors: Sequence[int]) -> str:
        """Check the set of clients that sent a vector, and sign exactly this set. Raises AggregationAborted."""
        asked = msgspec.json.encode(list(survivors))

        def sign() -> str:
            self._survivors = self._checked(survivors)
            return self._signer.sign(self.roster.confirmation(self._survivors))

        return self._once(SessionStage.CONFIRMED, asked, sign)

    def decide(self, survivors: Sequence[int], confirmations: Mapping[str, str]) -> bytes:
        """Decide finally which clients' seeds we reveal. Returns 32 bytes that identify the session and the set.

        The caller must store them before it calls `reveal`, so that they survive a crash. Raises AggregationAborted,
        also if the set differs from the one that we confirmed or decided before: that would be an attack.
        """
        asked = msgspec.json.encode(list(survivors))
        return self._once(SessionStage.DECIDED, asked, lambda: self._settle(survivors, confirmations))

    def _settle(self, survivors: Sequence[int], confirmations: Mapping[str, str]) -> bytes:
        roster = self.roster
        chosen = self._checked(survivors)
        # A server could tell some clients that a neighbour has survived, and others that it is lost, and so collect
        # both of its seeds. Each client confirms only one set, so enough signatures show that the others have ours.
        # A group of peers needs none, because its threshold is too high for a leader to use two sets.
        if self.session.terms.resilience.active:
            if chosen != self._survivors:
                raise AggregationAborted("we are asked to reveal for another set of sites than we have confirmed")
            statement = roster.confirmation(chosen)
            threshold = roster.plan.threshold
            signed = [peer for peer in roster.holders(self.me) if peer in chosen and peer in confirmations]
            good = (peer for peer in signed if self._signer.verifies(peer, statement, confirmations[peer]))
            found = len(list(islice(good, threshold)))  # no more signatures than necessary
            if found < threshold:
                raise AggregationAborted(f"only {found} neighbours have confirmed this set; {threshold} are needed")
        self._survivors = chosen
        return hashlib.sha256(roster.sid + digest_of(chosen)).digest()

    def reveal(self) -> Revealed:
        """The shares for the decided set. Afterwards there is nothing left to reveal."""
        self._expect(SessionStage.DECIDED)
        roster = self.roster
        if self._answers.get(SessionStage.OVER) is None:
            # Each client is in only one of the two dicts: a survivor with its own seed, a lost one with its mask seed.
            others = [peer for peer in roster.neighbours(self.me) if peer in self._sharers]
            own = {
                peer: bytes(self._held[peer][:SCALAR_BYTES]) for peer in (*others, self.me) if peer in self._survivors
            }
            mask = {peer: bytes(self._held[peer][SCALAR_BYTES:]) for peer in others if peer not in self._survivors}
            bare = Revealed(own, mask, "")
            self._answers[SessionStage.OVER] = b"", Revealed(own, mask, self._sign("reveal", roster.sid, *bare.body))
            self._forget()
        answer = self._answers[SessionStage.OVER][1]
        assert isinstance(answer, Revealed), "this stage has no other answers"
        return answer

    def wipe(self) -> None:
        """End the session, and overwrite our secrets. Copies that Python has made cannot be overwritten."""
        self._forget()
        self._answers.clear()
        self.stage = SessionStage.OVER

    # -- shared by all stages --------------------------------------------------------------------------------------

    def _partners(self) -> Sequence[str]:
        return self.roster.neighbours(self.me)

    def _agreed(self, other: str) -> bytes:
        return bytes(self._secrets[other])

    def _once[AnswerT](self, stage: SessionStage, asked: bytes, answer: Callable[[], AnswerT]) -> AnswerT:
        """The answer of a stage. It is computed at the first request, and repeated later."""
        if stage in self._answers:
            before, found = self._answers[stage]
            if before != asked:
                self.wipe()
                raise AggregationAborted(f"we got a second, different request in stage {stage.name}")
            return found  # type: ignore[return-value]  # the type of this stage's answer
        try:
            self._expect(self._stage_before(stage))
            self._answers[stage] = asked, answer()
        except AggregationAborted, RemoteProtocolError:
            self.wipe()
            raise
        self.stage = stage
        return self._answers[stage][1]  # type: ignore[return-value]  # as above

    def _stage_before(self, stage: SessionStage) -> SessionStage:
        """The stage that must precede this one. Only sessions that resist an active server have confirmations."""
        if stage != SessionStage.DECIDED:
            return SessionStage(stage - 1)
        if self.session.terms.resilience.active:
            return SessionStage.CONFIRMED
        return SessionStage.MASKED

    def _checked(self, survivors: Sequence[int]) -> frozenset[str]:
        """The clients that are reported to have sent a vector, after checking that this is possible."""
        chosen = self.roster.chosen(survivors)
        # A server that has our vector and calls us lost would get the seed of our agreed masks from the others.
        if self.me not in chosen:
            raise AggregationAborted("we have sent our vector, but are reported as lost")
        if not chosen <= self._sharers:
            raise AggregationAborted("a site is reported to have sent a vector, but it has not shared its seeds")
        self._enough(chosen, "have sent a vector")
        self.roster.check_sum(chosen)
        return chosen

    def _enough(self, peers: frozenset[str], what: str) -> None:
        """Raise AggregationAborted if these clients are too few for our policy, or to recover our seeds."""
        self._floors.admit_part(peers, self.roster.peers)
        there = peers.intersection(self.roster.holders(self.me))
        threshold = self.roster.plan.threshold
        if len(there) < threshold:
            raise AggregationAborted(f"only {len(there)} of our neighbours and us {what}; {threshold} are needed")

    def _coefficient(self) -> int:
        return field_element(self._signer.draw(_FIELD_BYTES))

    def _sign(self, stage: str, *body: object) -> str:
        return self._signer.sign(self.session.statement(stage, *body))

    def _forget(self) -> None:
        keys = (self._share_key, self._mask_key, self._mask_seed, self._own_seed)
        for secret in (*keys, *self._secrets.values(), *self._held.values()):
            secret[:] = bytes(len(secret))
        self._answers.pop(SessionStage.MASKED, None)  # the secrets of our masks
        self._secrets.clear()
        self._held.clear()


def _hashes(shares: bytes) -> bytes:
    return share_hash(shares[:SCALAR_BYTES]) + share_hash(shares[SCALAR_BYTES:])


def _drawn(signer: Signer) -> bytes:
    return _octets(field_element(signer.draw(_FIELD_BYTES)))


def _number(secret: bytes | bytearray) -> int:
    return int.from_bytes(secret, "little")


def _octets(number: int) -> bytes:
    return number.to_bytes(SCALAR_BYTES, "little")
