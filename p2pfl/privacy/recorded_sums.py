"""Labels a sum with its own grid, so that the recorded messages of a neighbourhood are enough to decode it.

Every member puts the same label before its words, one byte in each word. The receiver knows the grid, and skips it.
"""

from dataclasses import fields

import msgspec
import numpy as np

from p2pfl.sums.encoding import Mean, Words
from p2pfl.sums.trees.updates import TensorSpan, UpdateEncoding

__all__ = ["is_labelled", "label_of", "mean_of_labelled"]

_MARK = (0x5C_A1ED, 0x0BE_11ED)
_HEAD = len(_MARK) + 1  # the mark, and the length of the rest


def label_of(encoding: UpdateEncoding, ranges: bytes) -> Words:
    """The words that name a grid. Their number depends only on the encoding."""
    content = msgspec.msgpack.encode((ranges, *(getattr(encoding, field.name) for field in fields(encoding))))
    return np.array([*_MARK, len(content), *content], dtype="<u4")


def is_labelled(total: Words, members: int) -> bool:
    """Whether a sum of so many members begins with a label."""
    return np.array_equal(total[: len(_MARK)], [members * each % 2**32 for each in _MARK])


def mean_of_labelled(total: Words, members: int) -> Mean:
    """Decode a sum by its label. This is for recordings: a node never takes a grid from its peers."""
    end = _HEAD + int(total[_HEAD - 1]) // members
    content = (total[_HEAD:end] // members).astype(np.uint8).tobytes()
    ranges, spans, *settings = msgspec.msgpack.decode(content)
    encoding = UpdateEncoding(tuple(TensorSpan(*each) for each in spans), *settings)
    return encoding.mean(total[end:], members, ranges)
