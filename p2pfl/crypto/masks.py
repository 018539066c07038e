"""Key agreement of two nodes, and the masks from their keys: a keystream for each chunk of a vector.

Two nodes get the same masks only if they agree on the session, the model and the tensors, because every seed is derived
from all of these (see `Binding`). A chunk has 2^16 entries.
"""

import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from nacl.bindings import crypto_scalarmult, crypto_scalarmult_base
from nacl.exceptions import CryptoError

from p2pfl.crypto.aead import CHACHAPOLY, KEY_BYTES
from p2pfl.crypto.drg import AEGIS_SPARE_BYTES, SEED_BYTES, fill, fill_by_aegis
from p2pfl.crypto.noise import hkdf
from p2pfl.crypto.shares import PRIME
from p2pfl.errors import AggregationAborted, RemoteProtocolError

__all__ = [
    "CHUNK_ENTRIES", "SCALAR_BYTES", "SPARE_BYTES", "Binding", "MaskCipher", "MaskStream", "agree", "check_distinct",
    "commitment", "draw", "field_element", "mask_key", "open_sealed", "public_of", "seal",
]  # fmt: skip

MaskCipher = Literal["chacha20", "aegis256"]
CHUNK_ENTRIES = 1 << 16
SPARE_BYTES = AEGIS_SPARE_BYTES  # behind a chunk of a mask
SCALAR_BYTES = 32  # size of a field element, little-endian
_DRAWN_BYTES = 48  # 128 bits more than a field element, so that the remainder is uniform to 2^-128
_SALT = b"p2pfl secagg v1"


@dataclass(frozen=True, slots=True)
class Binding:
    """The context of a session's masks. They cancel out only between nodes that agree on all of it."""

    session: bytes  # the hash of the complete signed list of participants
    model: str  # the hash of the model from which all started to train
    schema: str  # the schema of the tensors
    cipher: MaskCipher = "chacha20"  # of a `MaskStream`


def field_element(drawn: bytes) -> int:
    """Convert 48 random bytes to a uniformly random field element."""
    if len(drawn) != _DRAWN_BYTES:
        raise ValueError(f"a field element needs {_DRAWN_BYTES} random bytes, not {len(drawn)}")
    return int.from_bytes(drawn, "little") % PRIME


def mask_key(seed: int) -> bytes:
    """The X25519 private key (32 bytes) that belongs to a shared seed."""
    return hkdf(_SALT, seed.to_bytes(SCALAR_BYTES, "little"), b"mask-sk", KEY_BYTES)


def public_of(private: bytes | bytearray) -> bytes:
    """The X25519 public key (32 bytes) of a private one."""
    return bytes(crypto_scalarmult_base(bytes(private)))


def commitment(seed: int) -> bytes:
    """A commitment to a seed (32 bytes). It identifies the seed but does not reveal it."""
    return hashlib.sha256(_SALT + b"\0commitment\0" + seed.to_bytes(SCALAR_BYTES, "little")).digest()


def agree(private: bytes | bytearray, public: bytes) -> bytes:
    """The shared X25519 secret (32 bytes) of two nodes. Raises RemoteProtocolError for a public key of low order."""
    try:
        return bytes(crypto_scalarmult(bytes(private), public))
    except CryptoError as error:
        raise RemoteProtocolError("the other node sent a public key of low order") from error


def check_distinct(secrets: Collection[bytes | bytearray]) -> None:
    """Raise AggregationAborted if a node shares one secret with two partners, whose masks could cancel each other.

    Distinct public keys do not ensure that: X25519 ignores their top bit, and an added point of low order.
    """
    if len(set(map(bytes, secrets))) < len(secrets):
        raise AggregationAborted("two sites of the list have the same key in different forms")


def seal(secret: bytes, session: bytes, sender: str, receiver: str, plain: bytes) -> bytes:
    """Encrypt a message for one receiver in one session; adds 16 bytes.

    Use it once per receiver, since the nonce is 0.
    """
    route = _route(session, sender, receiver)
    return CHACHAPOLY.seal(hkdf(_SALT, secret, b"share-key" + route, KEY_BYTES), 0, route, plain)


def open_sealed(secret: bytes, session: bytes, sender: str, receiver: str, sealed: bytes) -> bytes:
    """Decrypt a message from `seal`.

    Raises RemoteProtocolError if it was changed, or was for another route or session.
    """
    route = _route(session, sender, receiver)
    return CHACHAPOLY.open(hkdf(_SALT, secret, b"share-key" + route, KEY_BYTES), 0, route, sealed)


def draw(secret: bytes, binding: Binding, out: memoryview) -> None:
    """Overwrite `out` with a mask that is drawn in one piece, always by ChaCha20.

    `secret`: the shared secret of two nodes (32 bytes).
    """
    fill(out, _bound_key(secret, b"mask-seed", binding, bytes(8)))


class MaskStream:
    """The mask of a vector, chunk by chunk and in any order."""

    def __init__(self, secret: bytes, binding: Binding) -> None:
        """`secret`: the shared secret of two nodes, or the seed of one (32 bytes)."""
        self._cipher = binding.cipher
        self._key = _bound_key(secret, b"mask-stream", binding, b"\0" + binding.cipher.encode())

    def draw(self, chunk: int, size: int, out: memoryview) -> None:
        """Write the first `size` bytes of a chunk into the bytes `out`, which need SPARE_BYTES more."""
        nonce = chunk.to_bytes(32, "little")
        if self._cipher == "aegis256":
            fill_by_aegis(out, size, self._key, nonce)
        else:  # PyNaCl has no plain ChaCha20 with a nonce, so each chunk gets a key
            fill(out[:size], hashlib.blake2b(nonce, key=self._key, digest_size=SEED_BYTES).digest())


def _bound_key(secret: bytes, purpose: bytes, binding: Binding, ending: bytes) -> bytes:
    info = b"\0".join((purpose, binding.session, binding.model.encode(), binding.schema.encode()))
    return hkdf(_SALT, secret, info + ending, SEED_BYTES)


def _route(session: bytes, sender: str, receiver: str) -> bytes:
    # unambiguous, because ids contain no zeros and a session has a fixed length
    return b"\0".join((session, sender.encode(), receiver.encode()))
