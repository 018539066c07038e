"""Seats in an open course among peers, where no node assigns them."""

import hashlib

__all__ = ["SEATS", "default_seat"]

SEATS = 1_000_000
"""The number of seats that nodes choose from."""


def default_seat(run: str, peer_id: str) -> int:
    """The seat that a node claims in a run, unless its operator names one. It is the same after a restart.

    Two nodes may get the same seat. They are then not neighbours of each other, nor both of a third node.

    >>> default_seat("run", "ann") == default_seat("run", "ann") != default_seat("run", "bob")
    True
    """
    digest = hashlib.blake2b(f"{run}\0{peer_id}".encode(), digest_size=8, person=b"p2pfl seat").digest()
    return int.from_bytes(digest, "little") % SEATS
