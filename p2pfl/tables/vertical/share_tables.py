"""Finds the names that several lists have in common, without revealing those of any single list.

Each owner of a list writes a share of zero for each of its names into a table that looks random. The shares of
a name cancel out only if all lists have it: V. Kolesnikov et al.: "Practical Multi-party Private Set Intersection from
Symmetric-Key Techniques", CCS 2017, https://eprint.iacr.org/2017/799. The table is filled by peeling, as in G.
Garimella et al.: "Oblivious Key-Value Stores and Amplification for Private Set Intersection", CRYPTO 2021,
https://eprint.iacr.org/2021/883.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.errors import RemoteProtocolError

__all__ = ["look_up", "share_table", "shuffled", "zero_shares"]

Words = npt.NDArray[np.uint64]
_CELLS = 8  # of a table that add up to one share; peeling then fails in less than one of 10^15 tables
_SPARE = 512  # cells in each part of a table, besides one for every two names


def shuffled(secret: bytes, count: int) -> npt.NDArray[np.int64]:
    """An order of `count` things that only the holders of the secret know."""
    return _words([b"order" + secret], count).ravel().argsort(kind="stable")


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
    drawn = [hashlib.shake_256(b"p2pfl-match" + seed).digest(8 * count) for seed in seeds]
    return np.frombuffer(b"".join(drawn), "<u8").reshape(len(drawn), count)
