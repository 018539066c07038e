"""Signatures of nodes that others can check later, without a link to the signer."""

import base64
import binascii
import os
from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from p2pfl.crypto.identity import PUBLIC_KEY_BYTES, SIGNATURE_BYTES, Identity, peer_id_of, verify

__all__ = ["IdentitySigner", "Signer", "verify_signed"]

_TEXT_CHARACTERS = (PUBLIC_KEY_BYTES + SIGNATURE_BYTES) * 4 // 3  # base64 without padding
_REMEMBERED = 4  # own signatures; each comes back in the next stage of a sum or a vote


class Signer(Protocol):
    """Signs for one node, gives secret random bytes, and checks signatures of others.

    Nodes that check each other's signatures need signers of the same type.
    """

    @property
    def peer_id(self) -> str:
        """The id of this node."""

    def sign(self, statement: bytes) -> str:
        """Sign a statement. Start it with a tag for its purpose, because one key signs many things."""

    def verifies(self, peer_id: str, statement: bytes, signature: str) -> bool:
        """Whether the node with this id made this signature of this statement."""

    def draw(self, size: int) -> bytes:
        """Secret random bytes, which never repeat."""


@dataclass(frozen=True, slots=True)
class IdentitySigner:
    """Signs with a node's Ed25519 key. A signature contains the public key, so the peer id is enough to check it."""

    identity: Identity
    _signed: deque[tuple[str, bytes]] = field(
        default_factory=lambda: deque(maxlen=_REMEMBERED), init=False, repr=False, compare=False
    )

    @property
    def peer_id(self) -> str:
        return self.identity.peer_id

    def sign(self, statement: bytes) -> str:
        """Sign a statement. Gives 128 characters of URL-safe base64: the public key, then the signature."""
        signature = base64.urlsafe_b64encode(self.identity.public_key + self.identity.sign(statement)).decode()
        self._signed.append((signature, statement))
        return signature

    def verifies(self, peer_id: str, statement: bytes, signature: str) -> bool:
        """See `verify_signed`. This node's latest signatures come back in lists, and a comparison is quicker."""
        if peer_id == self.peer_id and (signature, statement) in tuple(self._signed):  # a thread may sign meanwhile
            return True
        return verify_signed(peer_id, statement, signature)

    def draw(self, size: int) -> bytes:
        """Random bytes from the operating system."""
        return os.urandom(size)


def verify_signed(peer_id: str, statement: bytes, signature: str) -> bool:
    """Whether the Ed25519 key with this `peer_id` made this signature."""
    if len(signature) != _TEXT_CHARACTERS:
        return False
    try:
        content = base64.b64decode(signature, altchars=b"-_", validate=True)
    except binascii.Error, ValueError:  # ValueError: non-ASCII characters
        return False
    public_key = content[:PUBLIC_KEY_BYTES]
    return peer_id_of(public_key) == peer_id and verify(public_key, statement, content[PUBLIC_KEY_BYTES:])
