"""A sum of a course's updates without a network: the members' ranges and words are added as they are under masks."""

from dataclasses import dataclass

import numpy as np

from p2pfl.sums.encoding import packed_ranges, unpacked_ranges
from p2pfl.sums.protocols.ranges import masked_extents, total_ranges
from p2pfl.sums.trees.updates import UpdateEncoding

ONE_WORD, WIDE = False, True
SHORT = {"bits": 16, "is_short": True}


@dataclass
class Added:
    encoding: UpdateEncoding
    ranges: bytes
    words: list[np.ndarray]  # of each member, without masks
    base: np.ndarray | None

    @property
    def total(self):
        return np.sum(self.words, axis=0, dtype=self.words[0].dtype)

    @property
    def mean(self):
        return self.encoding.mean(self.total, len(self.words), self.ranges, self.base)


def added(encoding, addends, seed=b"", *, is_tight=False):
    """`is_tight`: the ranges are as small as they can be, without a blur."""
    secrets = [seed + number.to_bytes(2) for number in range(len(addends))]
    parts = [encoding.measurement(addend, secret, secret) for addend, secret in zip(addends, secrets, strict=True)]
    if is_tight:
        ranges = packed_ranges(sum(each.extents for each in parts))
    else:
        ranges = total_ranges(
            [masked_extents(each.extents, "", {}, b"", *each[1:]) for each in parts], len(parts[0][0])
        )
    sent = []
    for addend, secret, part in zip(addends, secrets, parts, strict=True):
        assert (part.extents <= unpacked_ranges(ranges)).all()
        words = np.full(encoding.size(ranges=ranges), 77, encoding.ring(len(addends)).dtype)
        list(encoding.encoding_steps(words, addend, ranges, secret, encoding.clipping(addend, ranges)[0]))
        sent.append(words)
    return Added(encoding, ranges, sent, addends[0].base)


def weighted_total(encoding, total, ranges, base=None):
    """The sum of weight times change that a member finds in the words, with all its bits."""
    tree, unpacked = encoding.tree, encoding.tree.ranges(ranges)
    words = np.array(total[0 : len(total)])
    before = tree._entries(encoding._base(base))
    found = [np.zeros(leaf.size) for leaf in tree.leaves]
    for bundle in tree._bundles(tree._unsent(unpacked, before)):
        for single in bundle.apart():
            leaf = single.first
            code = tree._code(single, unpacked, before, before)
            rows = words[single.words].view(f"<i{words.itemsize}").reshape(-1, leaf.size)
            if len(rows) > 1:
                found[leaf.number] = tree.word.total(rows, code._bound, np.float64) * code.scale
                continue
            grid = code._grid(before[leaf.number] if leaf.form.has_base else None, iter(np.empty((2, leaf.size), "f")))
            found[leaf.number] = rows[0] * np.float64(grid.units) * code.scale
    return np.concatenate(found[: len(encoding.spans)])
