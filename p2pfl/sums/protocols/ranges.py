"""Finds the ranges of a sum, by a small masked sum of the members' extents; see encoding.py. There is no I/O here.

Each pair of neighbours masks with a secret that it already shares in the session. These masks are never revealed, so if
a member is lost, the others answer again without it. A node that cheats could ask twice and subtract. Therefore a
member rounds its extents up to powers of two first, and that is the most that anyone can learn of its vector here.

The members get the totals with eight significant bits, as bfloat16. That tells them only roughly how many examples the
others have together.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from p2pfl.crypto.masks import Binding, draw
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.encoding import Doubles, packed_ranges
from p2pfl.sums.protocols.exact import Summand, SumWords

__all__ = ["masked_extents", "total_ranges"]

_NAME = "extents"
_SMALLEST = -64  # the exponent of the smallest number in an exact sum
_LARGEST_EXTENT = 2.0**100
_LARGEST_RANGE = 2.0**120


def masked_extents(extents: Doubles, me: str, secrets: Mapping[str, bytes], scope: bytes) -> bytes:
    """A member's summand. `secrets`: those that it shares with other members, by id. `scope` names sum and members.

    Raises AggregationAborted if an extent is too large.
    """
    if not (extents < _LARGEST_EXTENT).all():
        raise AggregationAborted("the update has numbers that are too large to add, so the training has diverged")
    _, exponents = np.frexp(extents)
    rounded = np.where(extents > 0, np.ldexp(1.0, np.maximum(exponents, _SMALLEST)), 0.0)
    rounded[0] = extents[0]  # the weight
    words = _words(rounded)
    mask = bytearray(words.nbytes)
    binding = Binding(scope, "", _NAME)
    for other, secret in secrets.items():
        draw(secret, binding, memoryview(mask))
        words.add(mask, subtract=other < me)
    return words.content()


def total_ranges(summands: Iterable[bytes], count: int) -> bytes:
    """The `count` ranges from the summands of all members, packed. Raises RemoteProtocolError."""
    words = _words(np.zeros(count))
    try:
        for summand in summands:
            words.add(summand)
    except ValueError as error:
        raise RemoteProtocolError("a member has sent extents of the wrong size") from error
    ranges = np.array(words.total().reals[_NAME], dtype=np.float64)
    if not ((ranges >= 0) & (ranges < _LARGEST_RANGE)).all():
        raise RemoteProtocolError("the masks on the ranges of the sum do not cancel; a member has sent invalid ones")
    return packed_ranges(ranges)


def _words(extents: Doubles) -> SumWords:
    return SumWords.of(Summand(reals={_NAME: extents.tolist()}), sites=1)
