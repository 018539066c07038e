"""Limits how much a data file may grow in memory, and how deeply its values may be nested.

A few bytes can stand for gigabytes: by compression, by references, or by a header that lies. So readers work out the
size of the content first, and compare it with the file's `SizeLimit`.
"""

import gzip
import sys
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import psutil

from p2pfl.errors import ConfigError
from p2pfl.system.capacity import ram_bytes

__all__ = [
    "CELL_BYTES", "MAX_DEPTH", "OBJECT_BYTES", "SizeLimit", "is_packed", "require_features", "unpacked",
    "within_memory",
]  # fmt: skip

MAX_DEPTH = 64
"""Levels of lists and objects within each other."""
CELL_BYTES = 16
"""The size of a table's cell, without its text."""
OBJECT_BYTES = 100
"""The size of a value that becomes a Python object, with its place in a list or dict."""

_ANY_FILE = 2 << 30  # bytes that even the smallest file may grow to
_MAX_GROWTH = 500  # of larger files; gzip reaches 1,000 only for the same few bytes again and again
_USUAL_GROWTH = 16  # a file that grows no more is simply large, and is read whatever the memory
_COPIES = 3  # of the content, while it becomes a data set
_TOKEN_BYTES, _ENCODING_BYTES = 8, 64  # for each character: what a tokenizer keeps, and what it needs for one text
_PIECE = 1 << 20  # bytes that are unpacked at a time
_KEPT = 1 << 27  # bytes that are kept while the whole size is not known


@dataclass(frozen=True, slots=True)
class SizeLimit:
    """The most that the content of a file, or of the files in a folder, may take in memory."""

    path: Path
    max_bytes: int

    @classmethod
    def of(cls, path: Path) -> Self:
        """The limit for this path in this process. Raises OSError."""
        size = sum(file.stat().st_size for file in (path.rglob("*") if path.is_dir() else [path]) if file.is_file())
        allowed = min(max(_ANY_FILE, _MAX_GROWTH * size), _memory_bytes() / _COPIES)
        return cls(path, int(max(allowed, _USUAL_GROWTH * size)))

    def error(self, cause: str, mend: str) -> ConfigError:
        """`cause` says what the file has or does: "has 9 cells"."""
        limit = f"the {self.max_bytes >> 20:,} MiB of memory that this host allows for it"
        return ConfigError(f"{self.path} {cause}, and needs more than {limit}; {mend}")

    def require(self, size: int, cause: str, mend: str) -> None:
        """Raise `error` if `size` bytes are too many."""
        if size > self.max_bytes:
            raise self.error(cause, mend)

    def require_table(self, rows: int, cells: int, text_bytes: int, mend: str) -> None:
        """Raise ConfigError if a table is too large. A row's number and label cost as much as two cells."""
        long = max(0, text_bytes - CELL_BYTES * cells)  # text that does not fit into the cells is copied more often
        size = CELL_BYTES * (cells + 2 * rows) + text_bytes + _COPIES * long
        text = f" with {text_bytes:,} bytes of text" if long else ""
        self.require(size, f"has {cells:,} cells in {rows:,} rows{text}", mend)

    def require_tokens(self, lengths: Iterable[int]) -> None:
        """Raise ConfigError if texts of these lengths are too large for a tokenizer, which aborts without memory."""
        known = list(lengths)
        total, longest = sum(known), max(known, default=0)
        cause = f"has {total:,} characters to tokenize, {longest:,} of them in one text"
        self.require(_TOKEN_BYTES * total + _ENCODING_BYTES * longest, cause, "keep fewer or shorter texts in it")


def require_features(path: Path, rows: int, features: int) -> None:
    """Raise ConfigError if the categories of a table make too many features. A frame in memory has no limit."""
    if path.is_file():
        cause = f"has {rows:,} rows that become {features:,} features each"
        SizeLimit.of(path).require(4 * rows * features, cause, "list the columns with many values in data.drop")


def _memory_bytes() -> float:
    """The memory of this host or container, or what `ulimit -v` leaves to this process if that is less."""
    memory = ram_bytes()
    if sys.platform == "win32":
        return memory
    import resource  # noqa: PLC0415 - only POSIX has it

    allowed, _ = resource.getrlimit(resource.RLIMIT_AS)
    if allowed == resource.RLIM_INFINITY:
        return memory
    mapped: int = psutil.Process().memory_info().vms if sys.platform == "linux" else 0
    return min(memory, allowed - mapped)


def is_packed(path: Path) -> bool:
    """Whether a file is gzipped. Its name may mislead: browsers may unpack a file and keep the name."""
    with path.open("rb") as file:
        return file.read(2) == b"\x1f\x8b"


def unpacked(path: Path) -> bytes:
    """The content of a file, unpacked if it is gzipped.

    Raises OSError if it cannot be read, and ConfigError if it unpacks to more than its limit.
    """
    if not is_packed(path):
        return path.read_bytes()
    limit, pieces = SizeLimit.of(path), []
    try:
        with gzip.open(path) as file:
            while piece := file.read(_PIECE):
                limit.require(file.tell(), "unpacks to too many bytes", "keep fewer examples in it")
                if file.tell() <= _KEPT:
                    pieces.append(piece)
            if (size := file.tell()) <= _KEPT:
                return b"".join(pieces)
            pieces.clear()
            file.seek(0)
            return file.read(size)
    except (EOFError, zlib.error) as error:
        raise gzip.BadGzipFile(error) from error


@contextmanager
def within_memory(source: object) -> Iterator[None]:
    """Raise ConfigError if memory or the stack runs out while `source` is read, although it keeps its limit."""
    try:
        yield
    except RecursionError as error:
        raise ConfigError(f"{source} has values that are nested too deeply; remove them") from error
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and "DefaultCPUAllocator" not in str(error):  # torch has no MemoryError
            raise
        mend = "keep fewer or smaller examples in it, or use a host with more memory"
        raise ConfigError(f"{source} needs more memory than this process has; {mend}") from error
