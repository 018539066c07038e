"""Recognises outdated files of a journal as they are parsed. The journal imports this, so it imports nothing of ours.

States in formats 1 to 4 name no format, and have no data about them. A promise is once in its file, and the file of a
held state has the state's hash in its name. The journal reads all that as it is, and replaces it with its next write.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

__all__ = ["former_checksum", "is_sent_total"]


def former_checksum(
    header: Mapping[str, str], arrays: Mapping[str, Any], raw: Callable[[Any], memoryview]
) -> str | None:
    """The checksum that a state in formats 1 to 4 must have; None for a later one. `raw`: gives an array's bytes."""
    if "format" in header:
        return None
    whole = hashlib.blake2b(header["state"].encode(), digest_size=16, person=b"p2pfl-state")
    for name in sorted(arrays):
        array = arrays[name]
        whole.update(f"\0{name}\0{array.dtype}{tuple(array.shape)}\0".encode())
        whole.update(raw(array))
    return whole.hexdigest()


def is_sent_total(line: bytes) -> bool:
    """Whether a line of sent.jsonl is a total. Up to format 5, an endless course has put those for its oldest lines."""
    return b',"first_round":' in line
