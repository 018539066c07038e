"""A sum of trees without a network: the members' ranges and words are added as they are under masks."""

import random
from dataclasses import dataclass
from itertools import combinations, pairwise

import numpy as np

from p2pfl.sums.protocols.ranges import masked_extents, total_ranges
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.plain import plain_result
from p2pfl.sums.trees.values import TreeAddend

LARGE = 150_000  # entries: more than two chunks


@dataclass
class Added:
    encoding: TreeEncoding
    ranges: np.ndarray
    words: list[np.ndarray]  # of each member, without masks
    total: np.ndarray
    result: object


def parts_of(trees, weights, base, bits=32, is_model=False):
    flats = [FlatTree.of(tree) for tree in trees]
    pairs = zip(flats, weights or [1.0] * len(trees), strict=True)
    addends = [TreeAddend(flat.content, float(weight)) for flat, weight in pairs]
    encoding = TreeEncoding(
        flats[0].layout, is_mean=weights is not None, has_base=base is not None, bits=bits, is_model=is_model
    )
    return flats[0], addends, None if base is None else FlatTree.of(base).content, encoding


def masked_sum(trees, weights=None, base=None, spoil=None, seed=0, lost=0, bits=32, is_model=False):
    """The mean of trees with these weights, or else their sum. The first `lost` members only measure."""
    draw = random.Random(seed).randbytes
    form, addends, before, encoding = parts_of(trees, weights, base, bits, is_model)
    names = [f"{number:03}" for number in range(len(trees))]
    pairs = list(combinations(names, 2)) if len(names) < 10 else list(pairwise(names))
    shared = {pair: draw(32) for pair in pairs}
    measurements = [encoding.measurement(addend, before, draw(32), draw(32)) for addend in addends]
    summands = []
    for me, own in zip(names, measurements, strict=True):
        secrets = {other: secret for pair, secret in shared.items() if me in pair for other in pair if other != me}
        summands.append(masked_extents(own.extents, me, secrets, b"", own.factors, own.digests, own.norms))
    packed = total_ranges(summands, encoding.range_count)
    ranges = encoding.ranges(packed)
    sent = []
    for addend, own in zip(addends[lost:], measurements[lost:], strict=True):
        assert (own.extents <= ranges[: encoding.range_count]).all()
        encoding.check(addend, ranges)
        words = np.full(encoding.size(ranges=packed), 0xDEAD, np.uint32)
        finals = [words[:final].copy() for final in encoding.encoding_steps(words, addend, before, ranges, draw(32))]
        assert all(np.array_equal(final, words[: len(final)]) for final in finals)  # they get their masks at once
        sent.append(words)
    total = np.sum(sent, axis=0, dtype=np.uint32)
    result = form.rebuilt(encoding.result(total if spoil is None else spoil(total), before, ranges))
    return Added(encoding, ranges, sent, total, result)


def added(trees, weights=None, base=None, masked=True, **options):
    """Only the result, also without masks."""
    if masked:
        return masked_sum(trees, weights, base, **options).result
    form, addends, _, encoding = parts_of(trees, weights, base)
    return form.rebuilt(plain_result(form.layout, addends, b"", is_mean=encoding.is_mean))
