"""Random seeds that all hosts of a course derive alike. This module does not need torch."""

import hashlib

__all__ = ["seed_of"]


def seed_of(*parts: object) -> int:
    """A 63-bit seed that depends on all parts and is the same on every host.

    >>> seed_of(1, "round", 2) == seed_of(1, "round", 2) != seed_of(1, "round", 3)
    True
    """
    text = "/".join(map(str, parts)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8, person=b"p2pfl-seed").digest()) >> 1
