"""Private set intersection: finds the names that two lists have in common, without revealing the others.

C. Meadows: "A More Efficient Cryptographic Matchmaking Protocol for Use in the Absence of a Continuously Available
Third Party", IEEE Symposium on Security and Privacy 1986, https://doi.org/10.1109/SP.1986.10022, over Ed25519. Each
side hashes names to points of the curve, and multiplies the points by a secret number. The order of the two
multiplications makes no difference.

A node that sees only points learns the number of names. Both sides must follow the protocol: a side that puts all
possible names on its list learns which of them the other one has.

For several lists, each owner writes a share of zero for each of its names into a table that looks random. The shares of
a name cancel out only if all lists have it: V. Kolesnikov et al.: "Practical Multi-party Private Set Intersection from
Symmetric-Key Techniques", CCS 2017, https://eprint.iacr.org/2017/799. The table is filled by peeling, as in G.
Garimella et al.: "Oblivious Key-Value Stores and Amplification for Private Set Intersection", CRYPTO 2021,
https://eprint.iacr.org/2021/883.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import numpy.typing as npt
from nacl.bindings import (
    crypto_core_ed25519_from_uniform,
    crypto_core_ed25519_is_valid_point,
    crypto_core_ed25519_scalar_invert,
    crypto_core_ed25519_scalar_reduce,
    crypto_scalarmult_ed25519_noclamp,
)

from p2pfl.errors import RemoteProtocolError

__all__ = ["FIRST_POINT", "POINT_BYTES", "Blinding", "Words", "look_up", "share_table", "shuffled", "zero_shares"]

Words = npt.NDArray[np.uint64]
POINT_BYTES = 32
_SCALAR_BYTES = 64  # reduced to a scalar that is uniform to 2^-256
_PERSON = b"p2pfl-match"
FIRST_POINT = crypto_core_ed25519_from_uniform(bytes(range(POINT_BYTES)))
"""The public point from which parties agree on a secret one."""
_CELLS = 8  # of a table that add up to one share; peeling then fails in less than one of 10^15 tables
_SPARE = 512  # cells in each part of a table, besides one for every two names


class Blinding:
    """One side's secret number for one comparison."""

    def __init__(self, draw: Callable[[int], bytes]) -> None:
        """`draw`: gives secret random bytes."""
        self._scalar = crypto_core_ed25519_scalar_reduce(draw(_SCALAR_BYTES))

    def names(self, names: Iterable[str]) -> list[bytes]:
        """A point for each of this side's names. It reveals nothing about the name."""
        hashes = (hashlib.blake2b(name.encode(), digest_size=POINT_BYTES, person=_PERSON).digest() for name in names)
        return [self._times(crypto_core_ed25519_from_uniform(digest)) for digest in hashes]

    def points(self, points: bytes | memoryview) -> list[bytes]:
        """Multiply the other side's points by this side's secret number. After this, equal names have equal points.

        Raises RemoteProtocolError for invalid points.
        """
        whole = bytes(points)
        if len(whole) % POINT_BYTES:
            raise RemoteProtocolError(
                f"{len(whole)} bytes arrived, which is not a multiple of {POINT_BYTES}, the size of a point"
            )
        found = [whole[at : at + POINT_BYTES] for at in range(0, len(whole), POINT_BYTES)]
        if not all(map(crypto_core_ed25519_is_valid_point, found)):
            raise RemoteProtocolError("the other side sent invalid points for its names")
        return [self._times(point) for point in found]

    def inverse(self) -> Blinding:
        """The number that undoes this one."""
        return Blinding(lambda size: crypto_core_ed25519_scalar_invert(self._scalar).ljust(size, b"\0"))

    def _times(self, point: bytes) -> bytes:
        found: bytes = crypto_scalarmult_ed25519_noclamp(self._scalar, point)
        return found

    def __repr__(self) -> str:
        return "<Blinding>"


def shuffled(secret: bytes, count: int) -> npt.NDArray[np.int64]:
    """An order of `count` things that only the holders of the secret know."""
    return _words([b"order" + secret], count)[0].argsort(kind="stable")


def zero_shares(secret: bytes, names: Sequence[str], place: int, parties: int) -> Words:
    """One party's share for each name. The XOR over all parties is 0; that over fewer of them looks random."""
    starts = (b"share %d " % each + secret for each in (place, (place + 1) % parties))
    own, following = (_words([start + name.encode() for name in names], 1)[:, 0] for start in starts)
    return own ^ following


def share_table(points: Sequence[bytes], shares: Words, draw: Callable[[int], bytes]) -> Words:
    """A random table in which `look_up` finds the share of each of these different points."""
    size = _CELLS * (len(points) // 2 + _SPARE)
    table, cells = np.frombuffer(draw(8 * size), np.uint64).copy(), _cells(points, size)
    left, layers = np.arange(len(points)), []
    while len(left):  # set aside the points that have a cell to themselves
        alone = np.bincount(cells[left].ravel())[cells[left]] == 1
        free = alone.any(1)
        assert free.any(), "the points differ"
        layers.append((left[free], alone[free].argmax(1)))
        left = left[~free]
    for rows, own in reversed(layers):
        table[cells[rows, own]] ^= np.bitwise_xor.reduce(table[cells[rows]], 1) ^ shares[rows]
    return table


def look_up(table: Words, points: Sequence[bytes]) -> Words:
    """The share of each point; a random number for a point that the table lacks. Raises RemoteProtocolError."""
    if len(table) < _CELLS:
        raise RemoteProtocolError(f"a table of {len(table)} cells arrived, but it needs at least {_CELLS}")
    found: Words = np.bitwise_xor.reduce(table[_cells(points, len(table))], 1)
    return found


def _cells(points: Sequence[bytes], size: int) -> npt.NDArray[np.int64]:
    """For each point, one cell in each part of a table."""
    part = size // _CELLS
    return (_words(points, _CELLS) % np.uint64(part)).astype(np.int64) + part * np.arange(_CELLS)


def _words(seeds: Iterable[bytes], count: int) -> Words:
    """(seeds, count) pseudorandom numbers."""
    drawn = [hashlib.shake_256(_PERSON + seed).digest(8 * count) for seed in seeds]
    return np.frombuffer(b"".join(drawn), "<u8").reshape(len(drawn), count)
