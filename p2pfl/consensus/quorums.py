"""Quorums of voters, and their signatures."""

from collections.abc import Callable, Collection
from dataclasses import replace

from p2pfl.journal.certificate import Certificate

__all__ = ["SignatureCount", "Verify", "is_certified", "majority", "overlap", "same_round"]

Verify = Callable[[str, bytes, str], bool]
"""Checks a signature, given the peer's id, the signed content and the signature; see Signer.verifies."""


def majority(voters: int) -> int:
    """The size of a quorum. Any two quorums have a voter in common.

    >>> [majority(n) for n in (1, 2, 3, 4, 5)]
    [1, 2, 2, 3, 3]
    """
    return voters // 2 + 1


def overlap(one: frozenset[int], other: frozenset[int]) -> bool:
    """Whether these voters differ by at most one, so that a quorum of each has a voter in common."""
    return len(one ^ other) <= 1


class SignatureCount:
    """Collects the signatures for one certificate."""

    def __init__(self, certificate: Certificate, quorum: int, verify: Verify) -> None:
        self.quorum = quorum
        self.signatures: dict[str, str] = {}
        self._certificate = replace(certificate, signatures={})
        self._statement = certificate.statement
        self._verify = verify

    def add(self, peer: str, signature: str) -> bool:
        """Count the signature of a voter. Returns False if it is wrong."""
        if not self._verify(peer, self._statement, signature):
            return False
        self.signatures[peer] = signature
        return True

    @property
    def complete(self) -> bool:
        """Whether a quorum has signed."""
        return len(self.signatures) >= self.quorum

    @property
    def certificate(self) -> Certificate:
        """The certificate with the signatures so far."""
        return replace(self._certificate, signatures=dict(sorted(self.signatures.items())))


def is_certified(certificate: Certificate, voters: Collection[str], quorum: int, verify: Verify) -> bool:
    """Whether a quorum of the voters with these ids has signed a certificate."""
    statement, valid = certificate.statement, 0
    for peer, signature in certificate.signatures.items():
        valid += peer in voters and verify(peer, statement, signature)
        if valid >= quorum:
            return True
    return False


def same_round(one: Certificate, other: Certificate) -> bool:
    """Whether two certificates have the same content, apart from their terms and signatures."""
    return replace(one, term=0, signatures={}) == replace(other, term=0, signatures={})
