"""Identities and secrets that follow from the seed of a simulated network. They repeat, so they protect nothing."""

import hashlib
from itertools import count

from p2pfl.crypto.drg import random_stream
from p2pfl.crypto.signing import Signer

__all__ = ["SeededSigner", "seeded_bytes"]


def seeded_bytes(seed: str, size: int) -> bytes:
    """Bytes that look random. Equal seeds give equal bytes."""
    return random_stream(hashlib.blake2b(seed.encode(), digest_size=32, person=b"p2pfl-simulated").digest(), size)


class SeededSigner:
    """Signs like another Signer, and draws secrets from a seed. Only a MemoryNetwork makes one, for its own links."""

    def __init__(self, signer: Signer, seed: str) -> None:
        self._signer = signer
        self._seed = seed
        self._drawn = count()

    @property
    def peer_id(self) -> str:
        return self._signer.peer_id

    def sign(self, statement: bytes) -> str:
        """See Signer."""
        return self._signer.sign(statement)

    def verifies(self, peer_id: str, statement: bytes, signature: str) -> bool:
        """See Signer."""
        return self._signer.verifies(peer_id, statement, signature)

    def draw(self, size: int) -> bytes:
        """The next bytes from the seed."""
        return seeded_bytes(f"{self._seed}/{next(self._drawn)}", size)
