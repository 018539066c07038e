"""Encrypts and decrypts the records of an open channel, in order and without gaps.

A record on the wire is `u16be length || ciphertext`. A WebSocket message has one to sixteen records. The nonce is the
number of the record. So decryption fails for a record that was repeated, dropped, moved or changed, and for all records
after it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from struct import Struct

from p2pfl.crypto.aead import TAG_BYTES, Buffer
from p2pfl.crypto.identity import short_id
from p2pfl.crypto.noise import CipherState
from p2pfl.errors import MessageError, RemoteProtocolError
from p2pfl.wire.frame import MAX_RECORD

__all__ = ["MAX_MESSAGE", "MAX_RECORDS", "RECORD_OVERHEAD", "REKEY_RECORDS", "SecureChannel"]

RECORD_OVERHEAD = 2 + TAG_BYTES  # bytes that encryption adds to a record
MAX_RECORDS = 16  # per WebSocket message
MAX_MESSAGE = MAX_RECORDS * (MAX_RECORD + RECORD_OVERHEAD)  # bytes of one WebSocket message
REKEY_RECORDS = 4096  # records between two key changes in each direction (256 MiB)

_LENGTH = Struct(">H")


class SecureChannel:
    """An encrypted channel to an authenticated peer. After an error, it rejects all further records."""

    __slots__ = (
        "_alive",
        "_receiving",
        "_scratch",
        "_sending",
        "channel_id",
        "initiator",
        "local",
        "remote",
        "remote_caps",
        "suite",
    )

    def __init__(
        self,
        ciphers: tuple[CipherState, CipherState],
        *,
        local: str,
        remote: str,
        initiator: bool,
        remote_caps: dict[str, object],
        channel_id: bytes,
        suite: str,
    ) -> None:
        """Created by `Handshake`. `ciphers` are those for sending and for receiving."""
        self._sending, self._receiving = ciphers
        self._scratch = memoryview(bytearray(MAX_RECORD))
        self._alive = True
        self.local = local  # peer id of this node
        self.remote = remote  # proven peer id of the other end
        self.initiator = initiator  # whether this node dialled
        self.remote_caps = remote_caps  # what the other end sent about itself
        self.channel_id = channel_id  # 32 bytes, the same at both ends, and different on every channel
        self.suite = suite  # such as "Noise_XX_25519_AESGCM_SHA256"

    def seal_into(self, out: bytearray | memoryview, *parts: Buffer) -> int:
        """Encrypt the joined parts, 1 to MAX_RECORD bytes, as one record into the start of `out`. Gives its size.

        The parts are copied once. Raises MessageError.
        """
        size = sum(map(len, parts))
        if not 1 <= size <= MAX_RECORD:
            raise MessageError(f"a record must have 1 to {MAX_RECORD} bytes, not {size}")
        view = memoryview(out)
        if len(view) < size + RECORD_OVERHEAD:
            raise ValueError(f"a record of {size} bytes needs {size + RECORD_OVERHEAD}, not {len(view)}")
        _LENGTH.pack_into(view, 0, size + TAG_BYTES)
        position = _LENGTH.size
        for part in parts:
            view[position : (position := position + len(part))] = part
        _rekey_if_due(self._sending)
        self._sending.seal_into(view[_LENGTH.size : position], view[_LENGTH.size : position + TAG_BYTES])
        return position + TAG_BYTES

    def seal_message(self, records: Iterable[Sequence[Buffer]]) -> bytearray:
        """Encrypt one WebSocket message of 1 to MAX_RECORDS records, each given as its parts, into a new buffer."""
        records = list(records)
        if not 1 <= len(records) <= MAX_RECORDS:
            raise MessageError(f"a message must have 1 to {MAX_RECORDS} records, not {len(records)}")
        out = bytearray(sum(len(part) for parts in records for part in parts) + RECORD_OVERHEAD * len(records))
        view = memoryview(out)
        for parts in records:
            view = view[self.seal_into(view, *parts) :]
        return out

    def open_message(self, message: Buffer) -> Iterator[memoryview]:
        """Decrypt the records of a WebSocket message, in order. Each view is valid until the next step.

        Raises RemoteProtocolError: for wrong lengths before any record is decrypted, for other errors at the record
        itself.
        """
        for sealed in _split(message):
            if not self._alive:
                raise RemoteProtocolError("a record follows one that could not be decrypted")
            self._alive = False  # stays so after an error, because no record may be skipped
            _rekey_if_due(self._receiving)
            plain = self._scratch[: len(sealed) - TAG_BYTES]
            self._receiving.open_into(sealed, plain)
            self._alive = True
            yield plain

    def __repr__(self) -> str:
        arrow = "->" if self.initiator else "<-"
        return f"<SecureChannel {short_id(self.local)} {arrow} {short_id(self.remote)}, {self.suite}>"


def _split(message: Buffer) -> list[memoryview]:
    """Split a message into its ciphertexts, as views."""
    view = memoryview(message)
    ciphertexts: list[memoryview] = []
    while view and len(ciphertexts) < MAX_RECORDS:
        size = _LENGTH.unpack_from(view)[0] if len(view) >= _LENGTH.size else 0
        if size <= TAG_BYTES or len(view) < _LENGTH.size + size:
            raise RemoteProtocolError("a record has a wrong length")
        ciphertexts.append(view[_LENGTH.size : _LENGTH.size + size])
        view = view[_LENGTH.size + size :]
    if view or not ciphertexts:
        raise RemoteProtocolError(f"a message must have 1 to {MAX_RECORDS} complete records")
    return ciphertexts


def _rekey_if_due(cipher: CipherState) -> None:
    if cipher.n and cipher.n % REKEY_RECORDS == 0:
        cipher.rekey()
