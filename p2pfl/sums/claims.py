"""Lets the members of a masked sum find out whether a server has told them different things. There is no I/O here.

A *claim* is a hash of a subject, and a hash of what a member was told about it. Each member signs its claims with its
keys, and the masks depend on the whole list. So a server can neither alter a claim nor hide it from the others.
"""

import hashlib
from collections.abc import Iterable

__all__ = ["CLAIM_BYTES", "are_consistent", "claim", "hashed", "subject_of"]

_SUBJECT_BYTES = 16  # Two subjects with one hash would only make a sum fail.
CLAIM_BYTES = _SUBJECT_BYTES + 32


def hashed(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def claim(subject: bytes, told: bytes) -> bytes:
    """One claim. Those of a member are joined without a separator."""
    return hashed(subject)[:_SUBJECT_BYTES] + hashed(told)


def subject_of(one: bytes) -> bytes:
    """The part of a claim that says what it is about."""
    return one[:_SUBJECT_BYTES]


def are_consistent(of_members: Iterable[bytes]) -> bool:
    """Whether no subject has two different claims.

    >>> first, second = claim(b"round 1", b"0.7"), claim(b"round 2", b"0.6")
    >>> are_consistent([first + second, second, b""]), are_consistent([first + second, claim(b"round 1", b"0")])
    (True, False)
    """
    found = {each[start : start + CLAIM_BYTES] for each in of_members for start in range(0, len(each), CLAIM_BYTES)}
    return len({subject_of(one) for one in found}) == len(found)
