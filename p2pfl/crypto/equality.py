"""Tests whether two parties have the same secret, and tells nothing else of it.

A hash would not do, since one can try all values of a few counts. Here the secret chooses the generator of a
Diffie-Hellman exchange, as in SPEKE. The keys agree only for equal secrets, so each exchange checks a single guess.
"""

from __future__ import annotations

import hashlib

from nacl import bindings

__all__ = ["EqualityTest"]


class EqualityTest:
    """One party's side. Both send `point`, and one also its `proof`, which the other compares with its own."""

    def __init__(self, secret: bytes, key: bytes) -> None:
        """`key`: 32 fresh random bytes."""
        generator = bindings.crypto_core_ed25519_from_uniform(hashlib.blake2b(secret, digest_size=32).digest())
        self._key = key
        self.point: bytes = bindings.crypto_scalarmult_ed25519(key, generator)

    def proof(self, point: bytes) -> bytes | None:
        """The hash of the common key. None for an invalid point, which could make that key known."""
        if len(point) != len(self.point) or not bindings.crypto_core_ed25519_is_valid_point(point):
            return None
        return hashlib.blake2b(bindings.crypto_scalarmult_ed25519(self._key, point), digest_size=16).digest()
