"""A member's answer to ranges that are too small for its vector, which no honest sum has.

It must not refuse, or the leader could find its extents by trying ranges. It must not clip or send zeros either, since
it would then no longer hide the others. So it sends random words, and the sum is lost. It still encodes its vector,
with ranges that fit, so that the answer takes as long as any other.
"""

import hashlib
from dataclasses import dataclass

import numpy as np

from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.sums.encoding import Doubles, packed_ranges, unpacked_ranges

__all__ = ["RangesTooSmall", "fit_ranges"]


@dataclass(frozen=True, slots=True)
class RangesTooSmall(Trouble):
    """This node has sent random words in place of its vector. No peer is told."""

    def __str__(self) -> str:
        return (
            "WARNING: the ranges of a masked sum are too small for this node's value, so it has sent noise and the sum "
            "will fail; the leader or another site is faulty, or is trying to learn the value"
        )


def fit_ranges(node: Node, ranges: bytes, extents: Doubles, secret: bytes) -> tuple[bytes, bytes]:
    """The packed ranges to encode with, and the `noise` of the EncodingPass, which is empty if the extents fit.

    The caller has checked the number of ranges. `secret` must be the same for a repeated request.
    """
    widened = unpacked_ranges(ranges)
    bounds = widened[: len(extents)]
    if (extents <= bounds).all():
        return ranges, b""
    node.emit(RangesTooSmall())
    np.maximum(bounds, extents, out=bounds, where=bounds > 0)  # a zero drops its tensor; the length must not tell
    return packed_ranges(widened), hashlib.sha256(b"noise" + secret).digest()
