"""Finds the weight that hides a member from the other members of a sum. There is no I/O here.

In every topology, the members get the mean or a model that follows from it. A reader can subtract its own value, so the
heaviest other member hides nobody. The *cover* is the total weight without the two heaviest members. That is what hides
each of these two, and any other member is part of it.

The members find it from masked counts of their weights by class, which travel with their extents. The leader sees the
counts, so they are sent only if a member's policy asks for them. A member judges by its class alone, so a leader that
forges the cover learns no more than that.
"""

import hashlib
import math
from bisect import bisect
from collections.abc import Collection, Iterable, Mapping

import numpy as np

from p2pfl.errors import RemoteProtocolError

__all__ = [
    "COUNTS_BYTES",
    "MOST_SHARE",
    "NEARLY_ALL",
    "cover_of",
    "masked_counts",
    "may_expose",
    "most_share_beside",
    "split_off_cover",
]

NEARLY_ALL = 0.9
"""A sum does not hide a site that has this share of its weight."""
MOST_SHARE = 0.95
"""By default, a site stops at this share. One with twenty times the rows of three others has 87 %, and is usual."""
# Coarser classes could not both stop nine tenths of the weight and accept sites that differ tenfold.
_RATIO = 2**0.5
_CLASSES = 328  # they span the weights that ranges.py can add, up to 2^100
_LEAST_WEIGHT = 2.0**-64
_COUNT = np.dtype("<u2")
COUNTS_BYTES = _CLASSES * _COUNT.itemsize


def masked_counts(weight: float, me: str, secrets: Mapping[str, bytes], scope: bytes) -> bytes:
    """A member's part in the counts. The arguments are as for `masked_extents`."""
    counts = np.zeros(_CLASSES, _COUNT)
    counts[_class_of(weight)] = 1
    for other, secret in secrets.items():
        mask = np.frombuffer(hashlib.shake_256(b"counts" + secret + scope).digest(COUNTS_BYTES), _COUNT)
        counts += mask if me < other else -mask
    return counts.tobytes()


def cover_of(parts: Iterable[bytes]) -> float:
    """A lower bound on the cover, from the parts of all members. Raises RemoteProtocolError."""
    return math.fsum(_weights(parts)[:-2])


def may_expose(summands: Iterable[bytes], lost: int) -> bool:
    """Whether a member may have nearly all the weight, if so many of those that have counted are not in the sum.

    The counts have no names, so the lost ones are taken to be the heaviest beside that member.
    """
    weights = _weights(each[-COUNTS_BYTES:] for each in summands)
    return most_share_beside(math.fsum(weights[: -2 - lost]), weights[-1]) >= NEARLY_ALL


def _weights(parts: Iterable[bytes]) -> list[float]:
    """The lower ends of the members' classes, the lightest first."""
    rows = [np.frombuffer(part, _COUNT) for part in parts]
    counts = np.sum(rows, axis=0, dtype=_COUNT)
    if counts.sum() != len(rows):
        raise RemoteProtocolError("the masks on the counts of weights do not cancel; a site has sent invalid ones")
    classes = np.repeat(np.arange(_CLASSES), counts).tolist()
    return [_lower_end(each) for each in classes]


def split_off_cover(summands: Collection[bytes], *, has_counts: bool) -> tuple[list[bytes], float | None]:
    """The masked extents in the members' summands, and the cover if counts follow them. Raises RemoteProtocolError."""
    if not has_counts:
        return list(summands), None
    if len(set(map(len, summands))) > 1:
        raise RemoteProtocolError("a site has not counted its weight, as a policy asks")
    extents = [each[:-COUNTS_BYTES] for each in summands]
    return extents, cover_of(each[-COUNTS_BYTES:] for each in summands)


def most_share_beside(cover: float, weight: float) -> float:
    """The largest share that a member of this weight's class can have, without the heaviest other member."""
    most = _lower_end(_class_of(weight) + 1)
    return most / (most + cover) if cover > 0 else 1.0


def _class_of(weight: float) -> int:
    return bisect(range(1, _CLASSES), weight, key=_lower_end)


def _lower_end(number: int) -> float:
    return _LEAST_WEIGHT * math.pow(_RATIO, number)
