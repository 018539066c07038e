"""Entropy coding of encoded updates: they are far from random, so a general compressor makes them smaller.

Peers agree on sizes before they send, but the compressed size is known only afterwards. So a compressed buffer is
padded with zeros to one of a few agreed lengths, all shorter than the original. A buffer that does not shrink is sent
as it is. The receiver expands a buffer to the agreed number of bytes and no further, so a small buffer cannot fill the
memory.

The compressed bytes depend on the library and its version; the expanded bytes do not.
"""

import math
import zlib
from bisect import bisect_left
from dataclasses import dataclass
from typing import Literal, Protocol

from p2pfl.errors import ConfigError

__all__ = ["ByteCount", "Codec", "Entropy", "EntropyCoder", "codec"]

Entropy = Literal["none", "zlib", "zstandard"]
_STEPS = 128  # number of agreed lengths: padding adds at most a hundredth of the original size
_WINDOW_BITS = 23  # expanding zstandard may use 8 MB of memory: as much as its usual levels need


class Codec(Protocol):
    """A general compressor."""

    def compress(self, data: bytes) -> bytes:
        """Compressed bytes. `expand` accepts them with or without more bytes behind them."""

    def expand(self, data: bytes, size: int) -> bytes:
        """Exactly `size` bytes. Raises ValueError if `data` holds fewer or more, before memory is taken for them."""


class _Zlib:
    """DEFLATE without a header, from the standard library."""

    def compress(self, data: bytes) -> bytes:
        press = zlib.compressobj(wbits=-zlib.MAX_WBITS, memLevel=zlib.DEF_MEM_LEVEL + 1)
        return press.compress(data) + press.flush()

    def expand(self, data: bytes, size: int) -> bytes:
        press = zlib.decompressobj(wbits=-zlib.MAX_WBITS)
        try:
            found = press.decompress(data, size + 1)
        except zlib.error as error:
            raise ValueError(f"the bytes received are no zlib data: {error}") from error
        return _just(found, size, ended=press.eof)


class _Zstandard:
    """Zstandard, from the standard library. Some builds of Python lack it."""

    def __init__(self) -> None:
        try:
            from compression import zstd  # noqa: PLC0415 - optional
        except ImportError as error:
            raise ConfigError("entropy is 'zstandard', but this Python was built without it; set it to zlib") from error
        self._zstd = zstd

    def compress(self, data: bytes) -> bytes:
        return self._zstd.compress(data, level=3)

    def expand(self, data: bytes, size: int) -> bytes:
        press = self._zstd.ZstdDecompressor(options={self._zstd.DecompressionParameter.window_log_max: _WINDOW_BITS})
        try:
            found = press.decompress(data, size + 1)
        except self._zstd.ZstdError as error:
            raise ValueError(f"the bytes received are no zstandard data: {error}") from error
        return _just(found, size, ended=press.eof)


def _just(found: bytes, size: int, *, ended: bool) -> bytes:
    if len(found) != size or not ended:
        raise ValueError(f"the bytes received do not expand to exactly {size} bytes")
    return found


def codec(name: str) -> Codec | None:
    """The codec with one of the names in Entropy; None for "none". Raises ConfigError if Python lacks it."""
    return {"none": lambda: None, "zlib": _Zlib, "zstandard": _Zstandard}[name]()


@dataclass(slots=True)
class ByteCount:
    """Counts entropy-coded bytes received (`came`), and their size when expanded (`whole`)."""

    came: int = 0
    whole: int = 0

    def add(self, came: int, whole: int) -> None:
        self.came += came
        self.whole += whole


class EntropyCoder:
    """Compresses buffers of one size to agreed lengths."""

    def __init__(self, codec: Codec, size: int) -> None:
        self._codec = codec
        self._size = size
        self.lengths = sorted({math.ceil(size * step / _STEPS) for step in range(1, _STEPS)} - {size})
        """The lengths that a compressed buffer may have, in bytes."""

    def pack(self, data: bytes) -> bytes:
        """Compressed bytes, padded to an agreed length; or `data` itself, if it does not shrink."""
        found = self._codec.compress(data)
        at = bisect_left(self.lengths, len(found))
        return found.ljust(self.lengths[at], b"\0") if at < len(self.lengths) else data

    def unpack(self, data: bytes) -> bytes:
        """The bytes that were packed. Raises ValueError for other data."""
        return data if len(data) == self._size else self._codec.expand(data, self._size)
