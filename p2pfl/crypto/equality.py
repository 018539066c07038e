"""Tests whether two parties have the same secret, and tells nothing else of it.

A hash would not do, since one can try all values of a few counts. Here the secret chooses the generator of a
Diffie-Hellman exchange, as in SPEKE. The keys agree only for equal secrets, so each exchange checks a single guess.
"""

import hashlib

from nacl import bindings

__all__ = ["EqualityTest"]


class EqualityTest:
    """One party's side. Both send `point`, and the one that answers also its proof."""

    def __init__(self, own_id: str, secret: bytes, key: bytes) -> None:
        """`key`: 32 fresh random bytes."""
        generator = bindings.crypto_core_ed25519_from_uniform(hashlib.blake2b(secret, digest_size=32).digest())
        self._id = own_id
        self._key = key
        self.point: bytes = bindings.crypto_scalarmult_ed25519(key, generator)

    def proof_for(self, asker: str, point: bytes) -> bytes | None:
        """The answer to the point of another party. None if that is refused."""
        return self._proof(asker, point, [asker.encode(), point, self._id.encode(), self.point])

    def is_proven(self, answerer: str, point: bytes, proof: bytes) -> bool:
        """Whether an answer shows that another party has this secret."""
        return proof == self._proof(answerer, point, [self._id.encode(), self.point, answerer.encode(), point])

    def _proof(self, other: str, point: bytes, exchange: list[bytes]) -> bytes | None:
        """The hash of the common key and of the exchange, so that a relay can use it in no other one."""
        if other == self._id:  # a relay could put a party's question to that very party
            return None
        # An invalid point could make the common key known.
        if len(point) != len(self.point) or not bindings.crypto_core_ed25519_is_valid_point(point):
            return None
        digest = hashlib.blake2b(key=bindings.crypto_scalarmult_ed25519(self._key, point), digest_size=16)
        for part in exchange:
            digest.update(len(part).to_bytes(8) + part)
        return digest.digest()
