"""What a member of a sum of trees says of each leaf in the ranges: how far it reaches, blurred, and its digests."""

import hashlib
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache

import numpy as np

from p2pfl.sums.encoding import Doubles
from p2pfl.sums.protocols.ranges import blur, norm_blur
from p2pfl.sums.trees.layout import values_of
from p2pfl.sums.trees.leaves import LARGE_STEPS
from p2pfl.sums.trees.narrow_leaf import norm_of_change
from p2pfl.sums.trees.places import FEW_ENTRIES, AddedLeaf, Bundle, Entries
from p2pfl.sums.trees.rounding import ChunkMemory, half_type_of
from p2pfl.sums.trees.values import LARGEST_CHANGE, largest, largest_change, unequal_infinity
from p2pfl.sums.vectors import Vector, vector_hash

__all__ = ["WIDE_BLUR_BITS", "blurs_of", "digests_of", "is_near", "reaches_of", "ties_of"]

WIDE_BLUR_BITS = 16
"""Digits have bits to spare, and the range of a single number must not show that number."""
_NEAR = 0.25  # of the base's largest entry; its units are too coarse for a leaf that all have made smaller
_GLANCE = 16  # entries that nearly always tell two leaves apart


def reaches_of(
    bundles: Iterable[Bundle], own: Entries, before: Entries, memory: ChunkMemory
) -> Iterator[tuple[AddedLeaf, float]]:
    """Each leaf that has a range, with the largest number that it sends, or its norm. Raises InvalidTree.

    That is infinite only for a leaf that may be equal everywhere.
    """
    for bundle in bundles:
        form = bundle.first.form
        if not form.blur_bits:
            continue
        at_once = _largest_changes(bundle, own, before, memory) if len(bundle.leaves) > 1 else [math.nan]
        for leaf, found in zip(bundle.leaves, at_once, strict=True):
            entries = own[leaf.number]
            reach = found if found <= LARGEST_CHANGE else _reach(leaf, entries, before)
            needs_room_for_cover = form.steps < LARGE_STEPS and half_type_of(entries, leaf.spec.dtype)
            yield leaf, 2 * reach if needs_room_for_cover else reach


def _reach(leaf: AddedLeaf, entries: Vector, before: Entries) -> float:
    if leaf.form.narrow_bits:
        reach = norm_of_change(entries, leaf.base_in(before), leaf.spec)
    elif leaf.form.is_change:
        reach = largest_change(entries, before[leaf.number], leaf.spec)
    else:
        reach = largest(entries, leaf.spec)
    if not reach < math.inf and leaf.comparison is None:
        raise unequal_infinity(leaf.spec.name)
    return reach


def _largest_changes(bundle: Bundle, own: Entries, before: Entries, memory: ChunkMemory) -> list[float]:
    """The `_reach` of each leaf of a bundle, if its numbers are finite."""
    dtype = bundle.first.spec.dtype
    values = values_of(bundle.gathered(own, memory, 0), dtype)
    olds = values_of(bundle.gathered(before, memory, 1), dtype) if bundle.first.form.has_base else 0
    with np.errstate(invalid="ignore", over="ignore"):
        changes = np.subtract(values, olds, out=memory.row(2, bundle.size, np.float32), dtype=np.float32)
        return list(np.maximum.reduceat(np.abs(changes, out=changes), [span.start for span in bundle.spans]).tolist())


def is_near(leaf: AddedLeaf, entries: Vector, before: Vector, reach: float) -> bool:
    """Whether the base is a good grid for a leaf with this largest entry, or has entries that it must keep."""
    return reach >= _NEAR * largest(before, leaf.spec) or bool(before[entries == before].any())


def blurs_of(leaves: Collection[AddedLeaf], own: Entries, count: int, norms: Iterable[int], secret: bytes) -> Doubles:
    """The new factor of each of `count` ranges. Tied tensors get the same, so that they stay equal."""
    drawn = cache(lambda bits: blur(secret + b"%d bits" % bits, count, bits))
    factors = np.ones(count)
    for leaf in leaves:
        if leaf.range is not None:
            factors[leaf.range] = drawn(leaf.form.blur_bits)[leaf.range]
        if leaf.near is not None:
            factors[leaf.near] = drawn(WIDE_BLUR_BITS)[leaf.near]
    for at in norms:
        factors[at] = norm_blur(secret + b"norm %d" % at)
    if ties := ties_of(leaves, own):
        ranges = {leaf.number: leaf.range for leaf in leaves if leaf.range is not None}
        for number in ties.keys() & ranges.keys():
            factors[ranges[number]] = factors[ranges[ties[number]]]
    return factors


def digests_of(
    leaves: Iterable[AddedLeaf], own: Entries, before: Entries, count: int, weight: bytes, secret: bytes
) -> list[bytes]:
    """Those of the weight and the leaves, for `count` comparisons. With `secret` in it, one differs from all others."""
    hashes = [hashlib.blake2b(b"" if number else weight, digest_size=16) for number in range(count)]
    for leaf in leaves:
        if leaf.comparison is not None:
            raw = own[leaf.number].view(np.uint8)
            hashes[leaf.comparison].update(raw.data)
            if leaf.kept is not None and not np.array_equal(raw, before[leaf.number].view(np.uint8)):
                hashes[leaf.kept].update(secret)
    return [each.digest() for each in hashes]


def ties_of(leaves: Iterable[AddedLeaf], own: Entries) -> dict[int, int]:
    """The numbers of the leaves that are equal to another one, each with that of the first."""
    alike = defaultdict(list)
    for leaf in leaves:
        if leaf.size >= FEW_ENTRIES:
            glance = own[leaf.number][:: leaf.size // _GLANCE].tobytes()
            alike[leaf.spec.dtype, leaf.size, leaf.form, glance].append(leaf.number)
    equal = defaultdict(list)
    for numbers in alike.values():
        if len(numbers) > 1:
            for number in numbers:
                equal[numbers[0], vector_hash(own[number])].append(number)
    return {number: numbers[0] for numbers in equal.values() if len(numbers) > 1 for number in numbers}
