"""Deterministic streams of random bytes from a 32-byte seed, for masks and seeded choices.

This module calls libsodium below PyNaCl's wrapper, which creates a zero-filled buffer and a copy each time. That takes
up to three times as long as the stream itself.
"""

from functools import cache
from typing import Any

import nacl.bindings  # noqa: F401 - importing it initialises libsodium
from nacl._sodium import ffi, lib

__all__ = ["AEGIS_SPARE_BYTES", "SEED_BYTES", "fill", "fill_by_aegis", "random_stream"]

SEED_BYTES = 32
AEGIS_SPARE_BYTES = 32  # for the tag, which libsodium writes behind the stream
_AEGIS_NONCE_BYTES = 32
_LONGEST_AEGIS_BYTES = 1 << 19  # a chunk of a mask with words of 64 bits


def fill(out: bytearray | memoryview, seed: bytes) -> None:
    """Overwrite `out` with the start of the ChaCha20 keystream of `seed` (32 bytes), as defined by libsodium.

    The nonce is "LibsodiumDRG", and the counter starts at 0. Two calls with the same seed start with the same bytes, so
    use a seed for one purpose and one call. It takes about 0.4 ms per MB, while other threads can run.
    """
    if len(seed) != SEED_BYTES:
        raise ValueError(f"a seed must have {SEED_BYTES} bytes, not {len(seed)}")
    target: Any = ffi.from_buffer(out, require_writable=True)
    lib.randombytes_buf_deterministic(target, len(target), seed)


def fill_by_aegis(out: bytearray | memoryview, size: int, key: bytes, nonce: bytes) -> None:
    """Overwrite `out` with `size` bytes of the AEGIS-256 keystream of `key` and `nonce` (32 bytes each).

    The keystream is the encryption of zeros: F. Denis, S. Lucas: "The AEGIS Family of Authenticated Encryption
    Algorithms", draft-irtf-cfrg-aegis-aead, "AEGIS as a Stream Cipher". `out` needs AEGIS_SPARE_BYTES more, which are
    overwritten too. With AES instructions it is several times as fast as `fill`. Without them, libsodium computes the
    same bytes slowly, and by tables whose timing may show the key.
    """
    target: Any = ffi.from_buffer(out, require_writable=True)
    # libsodium does not check sizes, so these checks protect the memory
    if len(key) != SEED_BYTES or len(nonce) != _AEGIS_NONCE_BYTES:
        raise ValueError(f"the key and the nonce must have 32 bytes each, not {len(key)} and {len(nonce)}")
    if not 0 <= size <= min(_LONGEST_AEGIS_BYTES, len(target) - AEGIS_SPARE_BYTES):
        raise ValueError(f"a stream of {size} bytes is too long, or does not fit into {len(target)} with its tag")
    if lib.crypto_aead_aegis256_encrypt(target, ffi.NULL, _zeros(), size, ffi.NULL, 0, ffi.NULL, nonce, key) != 0:
        raise OSError("this build of libsodium has no AEGIS-256; install PyNaCl from its wheel")


@cache
def _zeros() -> bytes:
    return bytes(_LONGEST_AEGIS_BYTES)


def random_stream(seed: bytes, size: int) -> bytes:
    """The first `size` bytes of the stream. See `fill`.

    >>> random_stream(bytes(range(32)), 8).hex()
    '0d8e6cc687156489'
    """
    out = bytearray(size)
    fill(out, seed)
    return bytes(out)
