"""A request as bytes, its pieces, and the notice that stands for it."""

import hashlib
from dataclasses import dataclass

import msgspec
import orjson

from p2pfl.errors import ImpossibleValue, RemoteProtocolError
from p2pfl.node.spread.grid import Runs, check_runs
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message, Request
from p2pfl.wire.packet import Body, Incoming
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "MAX_SPREAD_BYTES", "FetchPieces", "PiecesSent", "RequestPiece", "SpreadNotice", "packed", "packed_hash",
    "piece_body", "piece_span", "unpacked",
]  # fmt: skip

MAX_SPREAD_BYTES = 1 << 23
"""A longer request goes to each member directly. Large vectors are added by slices, so few requests are that long."""
_HASH_BYTES = 16


@dataclass(frozen=True, slots=True)
class SpreadNotice:
    """Stands for a request: its hash and length, and the seats that pass it on. Without seats, only the leader does."""

    hash: bytes
    size: int
    seats: Runs

    def __post_init__(self) -> None:
        check_runs(self.seats)
        if len(self.hash) != _HASH_BYTES or self.size < 1 or (self.seats and self.size > MAX_SPREAD_BYTES):
            raise ImpossibleValue(f"no request of {self.size} bytes with such a hash is spread")


class RequestPiece(Message, tag="spread/piece", reveals=Reveals.MASKED_SUM):
    """A piece of the request with this hash. It is recorded, or barred, as that request is; see `piece_body`."""

    hash: bytes
    number: int
    content: Tensors

    def __post_init__(self) -> None:
        if len(self.hash) != _HASH_BYTES or len(self.content.buffers) != 1:
            raise ImpossibleValue("a piece of a request has a hash and one buffer")


class PiecesSent(Message, tag="spread/sent", reveals=Reveals.NOTHING):
    """The answer to FetchPieces. The pieces themselves come as statements."""


class FetchPieces(Request[PiecesSent], tag="spread/fetch", reveals=Reveals.NOTHING, task="send the rest of a request"):
    """Asks the leader for pieces that no member has passed on in time."""

    hash: bytes
    numbers: list[int]


def packed(body: Body) -> bytes:
    """An encoded request with its buffers, in one run of bytes."""
    return msgspec.msgpack.encode((body.wire_tag, body.json, body.buffers, list(body.long)))


def unpacked(content: bytes) -> Incoming:
    """Undo `packed`. Raises RemoteProtocolError."""
    try:
        tag, json, buffers, long = msgspec.msgpack.decode(content, type=tuple[str, bytes, list[bytes], list[int]])
        fields = orjson.loads(json)
    except (msgspec.DecodeError, ValueError) as error:
        raise RemoteProtocolError("the pieces of a request do not form a message") from error
    if not isinstance(fields, dict):
        raise RemoteProtocolError("the pieces of a request do not form a message")
    return Incoming(tag, fields, tuple(map(memoryview, buffers)), long)


def packed_hash(content: bytes) -> bytes:
    """The hash of a packed request."""
    return hashlib.blake2b(content, digest_size=_HASH_BYTES, person=b"p2pfl-spread").digest()


def piece_span(size: int, count: int, number: int) -> slice:
    """The place of one of `count` pieces in a request of `size` bytes."""
    return slice(size * number // count, size * (number + 1) // count)


def piece_body(digest: bytes, number: int, content: memoryview, reveals: Reveals | None) -> Body:
    """An encoded piece of a request that reveals this much."""
    body = encode(RequestPiece(digest, number, Tensors((TensorSpec("piece", "u8", (content.nbytes,)),), (content,))))
    body.reveals = reveals
    return body
