import numpy as np
import pytest
from nacl.bindings import crypto_aead_aegis256_encrypt

from p2pfl.crypto.drg import AEGIS_SPARE_BYTES, fill, fill_by_aegis, random_stream

KNOWN = (
    "0d8e6cc68715648926732e7ea73250cfaf2d58422083904c841a8ba33b986111"
    "f346ba50723a68ae283524a6bded09f83be6b80595856f72e25b86918e8b114b"
)


def test_known_answer() -> None:
    assert random_stream(bytes(range(32)), 64).hex() == KNOWN


def test_is_the_chacha20_keystream_of_the_standard() -> None:
    ciphers = pytest.importorskip("cryptography.hazmat.primitives.ciphers", reason="needs the oracle extra")
    seed, size = b"s" * 32, 100_000
    algorithm = ciphers.algorithms.ChaCha20(seed, bytes(4) + b"LibsodiumDRG")  # counter 0, then the nonce
    assert random_stream(seed, size) == ciphers.Cipher(algorithm, mode=None).encryptor().update(bytes(size))


def test_a_longer_stream_begins_like_a_shorter_one() -> None:
    assert random_stream(bytes(32), 1000)[:10] == random_stream(bytes(32), 10)
    assert random_stream(bytes(32), 0) == b""


def test_a_buffer_is_filled_to_its_end_and_no_further() -> None:
    whole = bytearray(b"x" * 40)
    fill(memoryview(whole)[4:36], bytes(32))
    assert bytes(whole) == b"xxxx" + random_stream(bytes(32), 32) + b"xxxx"
    words = np.zeros(8, dtype="<u4")
    fill(words.data, bytes(32))
    assert words.tobytes() == random_stream(bytes(32), 32)
    with pytest.raises(BufferError):
        fill(memoryview(bytes(8)), bytes(32))


def test_a_short_seed_is_refused() -> None:
    with pytest.raises(ValueError, match="32 bytes, not 31"):
        random_stream(bytes(31), 8)


def test_aegis_gives_the_published_stream() -> None:
    """Test vector 1 of AEGIS-256 in draft-irtf-cfrg-aegis-aead, whose message is 16 zeros."""
    key = bytes.fromhex("1001").ljust(32, b"\0")
    nonce = bytes.fromhex("100002").ljust(32, b"\0")
    out = bytearray(b"?" * (16 + AEGIS_SPARE_BYTES + 1))
    fill_by_aegis(out, 16, key, nonce)
    assert out[:16].hex() == "754fc3d8c973246dcc6d741412a4b236" and out[-1:] == b"?"


@pytest.mark.parametrize("size", [0, 1, 17, 1 << 19])
def test_a_stream_of_aegis_is_the_encryption_of_zeros(size: int) -> None:
    key, nonce = bytes(range(32)), bytes(range(32, 64))
    out = bytearray(b"?" * (size + AEGIS_SPARE_BYTES))
    fill_by_aegis(out, size, key, nonce)
    assert out == crypto_aead_aegis256_encrypt(bytes(size), None, nonce, key)


@pytest.mark.parametrize(
    ("room", "size", "key", "nonce"),
    [(47, 16, 32, 32), (48, -1, 32, 32), (48, 16, 31, 32), (48, 16, 32, 12), (1 << 20, (1 << 19) + 1, 32, 32)],
)
def test_aegis_reads_and_writes_only_within_its_buffers(room: int, size: int, key: int, nonce: int) -> None:
    with pytest.raises(ValueError, match="bytes"):
        fill_by_aegis(bytearray(room), size, bytes(key), bytes(nonce))
