"""Lets the members of a simulation check each signature once between them, since all get the same signed lists."""

import hashlib
import mmap
from functools import cache

from p2pfl.crypto.signing import IdentitySigner

__all__ = ["SharingSigner", "valid_signatures"]

_DIGEST_BYTES = 32
_PLACES = 1 << 14  # far more than the signatures of one round; a later one replaces an earlier one in its place


@cache
def valid_signatures() -> mmap.mmap:
    """A table of their digests. Processes that are forked after the first call share it."""
    return mmap.mmap(-1, _PLACES * _DIGEST_BYTES)


class SharingSigner(IdentitySigner):
    """Needs no lock: a digest that is half written matches nothing, so that signature is checked again."""

    def verifies(self, peer_id: str, statement: bytes, signature: str) -> bool:
        digest = hashlib.sha256(ascii((peer_id, signature)).encode() + statement).digest()
        start = int.from_bytes(digest) % _PLACES * _DIGEST_BYTES
        place = slice(start, start + _DIGEST_BYTES)
        if valid_signatures()[place] == digest:
            return True
        is_valid = super().verifies(peer_id, statement, signature)
        if is_valid:
            valid_signatures()[place] = digest
        return is_valid
