"""Finds the user at the other end of a TCP connection within this host. Only Linux tells, in its socket tables."""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from p2pfl.link.address import LOOPBACK, ip_of

__all__ = ["is_own_user", "tells_users"]

End = tuple[str, int]

_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_TRIES = 3  # a table that changes while it is read may lack a row


@cache
def tells_users() -> bool:
    """Whether this system tells who has a socket. Some that imitate Linux have empty tables."""
    if not _TABLES[0].exists():
        return False
    with socket.create_server((LOOPBACK, 0)) as trial:
        return is_own_user(trial.getsockname(), ("0.0.0.0", 0))


def is_own_user(source: End, target: End) -> bool:
    """Whether the socket from `source` to `target` is open, and belongs to the user of this process."""
    for _ in range(_TRIES):
        if users := set(_users(source, target)):
            return users == {os.geteuid()}
    return False


def _users(source: End, target: End) -> Iterator[int]:
    for table, size in zip(_TABLES, (4, 16), strict=True):
        ends = [_as_listed(source, size), _as_listed(target, size)]
        with suppress(FileNotFoundError, PermissionError), table.open(encoding="ascii") as lines:
            for row in map(str.split, lines):
                # A closed socket has no inode, and is listed as root's, whoever had it.
                if row[1:3] == ends and row[9] != "0":
                    yield int(row[7])


def _as_listed(end: End, size: int) -> str:
    """An end as it is written in the table with addresses of `size` bytes; empty if it cannot be there."""
    address = ip_of(end[0])
    if address is None or len(address.packed) > size:
        return ""
    packed = address.packed if len(address.packed) == size else bytes(10) + b"\xff\xff" + address.packed  # IPv4-mapped
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", packed)) + f":{end[1]:04X}"
