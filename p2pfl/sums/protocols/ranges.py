"""Finds the ranges of a sum, by a small masked sum of the members' extents; see encoding.py. There is no I/O here.

Each pair of neighbours masks with a secret that it already shares in the session. These masks are never revealed, so if
a member is lost, the others answer again without it. A node that cheats could ask twice and subtract. Therefore a
member rounds its extents up to powers of two first, and that is the most that anyone can learn of its vector here.

A total of such powers would show each of them, and two totals the member that is in only one. So a member also *blurs*
each extent with a secret factor, which is new for each vector and set of members. A further attempt has the same
factor, so attempts cannot average it out. The members get the totals as bfloat16.

The grid of narrow words has no bits to spare, so their *norms* are blurred less, and not rounded; see `norm_blur`.

To find outliers, the members also get the first few totals with more digits, and subtract their own parts.

The same sum can *compare* values. Each pair derives a mask from its secret and the digest of the value, so the masks
cancel only if all members have the same one.
"""

import hashlib
import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.masks import Binding, draw
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.encoding import Doubles, packed_ranges
from p2pfl.sums.protocols.exact import Summand, SumWords

__all__ = [
    "DIVERGED", "EXACT_BYTES", "EXACT_RANGES", "Measurement", "blur", "exact_totals", "masked_extents",
    "norm_blur", "own_and_others", "total_ranges",
]  # fmt: skip

_NAME = "extents"
_SMALLEST = -64  # the exponent of the smallest number in an exact sum
_SMALLEST_NORM = 2.0 ** (_SMALLEST + 4)  # so that the sum, which has no smaller steps, does not fall short
_NORM_BLUR = 0.25
_REAL_BYTES = 24  # of a number in an exact sum
_BLURRED_BITS = 20  # the leading bits of an extent, which `blur` is sure to cover
_WEIGHT_BITS = _BLURRED_BITS - 2  # enough to find the others' weight beside a thousand times as much
_LARGEST_EXTENT = 2.0**100
_LARGEST_RANGE = 2.0**120
_TAG = np.dtype("<u8")  # of a comparison
DIVERGED = "the update has numbers that are too large to add, so the training has diverged"
EXACT_RANGES = 3
"""The weight, and the two weighted norms of sums/outliers.py."""
EXACT_BYTES = EXACT_RANGES * _REAL_BYTES


class Measurement(NamedTuple):
    """A member's part in one total of ranges."""

    extents: Doubles
    """The first is its weight."""
    factors: Doubles | float = 1.0
    """They blur the extents."""
    digests: Sequence[bytes] = ()
    """Of the values that are compared."""
    norms: Sequence[int] = ()
    """The places of the extents that are norms."""


def blur(seed: bytes, count: int, bits: int = 1) -> Doubles:
    """Factors from 1 to 2^bits, from a secret seed. Each power of two is as likely as the others."""
    pairs = struct.iter_unpack("<II", hashlib.shake_256(seed).digest(8 * count))
    return np.array([math.ldexp(1 + fraction / 2**32, power % bits) for fraction, power in pairs])


def norm_blur(seed: bytes) -> float:
    """A factor from 1 to 1.25 for one norm, from a secret seed.

    Each norm must get the blur of its member's weight as well, which is from 1 to 2. Else the mean of many norms would
    have no blur, and two totals would show the weight and the norms of a member that is in only one of them.
    """
    return 1 + _NORM_BLUR * (float(blur(seed, 1)[0]) - 1)


def masked_extents(
    extents: Doubles,
    me: str,
    secrets: Mapping[str, bytes],
    scope: bytes,
    factors: Doubles | float = 1.0,
    digests: Sequence[bytes] = (),
    norms: Sequence[int] = (),
) -> bytes:
    """A member's summand. `secrets`: those that it shares with other members, by id. `scope` names sum and members.

    Raises AggregationAborted if an extent is too large.
    """
    if not (extents < _LARGEST_EXTENT).all():
        raise AggregationAborted(DIVERGED)
    words = _blurred(extents, factors, norms)
    mask = bytearray(words.nbytes)
    tags = np.zeros(len(digests), _TAG)
    binding = Binding(scope, "", _NAME)
    for other, secret in secrets.items():
        draw(secret, binding, memoryview(mask))
        words.add(mask, subtract=other < me)
        tags ^= _tags(hashlib.blake2b(scope, key=secret, digest_size=32, person=b"compare").digest(), digests)
    return words.content() + tags.tobytes()


def _blurred(extents: Doubles, factors: Doubles | float, norms: Sequence[int]) -> SumWords:
    _, exponents = np.frexp(extents)
    rounded = np.where(extents > 0, np.ldexp(1.0, np.maximum(exponents, _SMALLEST)), 0.0)
    rounded[0] = extents[0]  # the weight
    unrounded = [place for place in norms if extents[place]]
    rounded[unrounded] = np.maximum(extents[unrounded], _SMALLEST_NORM)
    words = _words(rounded * factors)
    if isinstance(factors, np.ndarray):
        words.add(_low_bits(rounded, factors))
    return words


def _low_bits(rounded: Doubles, factors: Doubles) -> bytes:
    """Secret bits below those of each blurred extent. Else the zeros at the end of a total would show the smallest."""
    noise = hashlib.shake_256(factors.tobytes()).digest(_REAL_BYTES * len(factors))
    filled = []
    for at, (extent, factor) in enumerate(zip(rounded.tolist(), factors.tolist(), strict=True)):
        drawn = int.from_bytes(noise[_REAL_BYTES * at : _REAL_BYTES * (at + 1)])
        room = int(math.ldexp(extent, -_SMALLEST - _BLURRED_BITS))
        filled.append(drawn % room if room and factor > 1 else 0)
    return b"".join(each.to_bytes(_REAL_BYTES, "little") for each in filled)


def _tags(key: bytes, digests: Sequence[bytes]) -> np.ndarray[tuple[int], np.dtype[np.uint64]]:
    hashes = (
        hashlib.blake2b(digest, key=key, digest_size=_TAG.itemsize, salt=number.to_bytes(4, "little")).digest()
        for number, digest in enumerate(digests)
    )
    return np.frombuffer(b"".join(hashes), _TAG)


def total_ranges(summands: Iterable[bytes], count: int) -> bytes:
    """The `count` ranges from the summands of all members, packed. Raises RemoteProtocolError.

    One number for each comparison follows them: 0 if all members have the same value, and 1 otherwise.
    """
    words = _words(np.zeros(count))
    summands = list(summands)
    try:
        for summand in summands:
            words.add(summand[: words.nbytes])
        tags = np.stack([np.frombuffer(summand[words.nbytes :], _TAG) for summand in summands])
    except ValueError as error:
        raise RemoteProtocolError("a site has sent extents of the wrong size") from error
    ranges = np.array(words.total().reals[_NAME], dtype=np.float64)
    if not ((ranges >= 0) & (ranges < _LARGEST_RANGE)).all():
        raise RemoteProtocolError("the masks on the ranges of the sum do not cancel; a site has sent invalid ones")
    return packed_ranges(np.append(ranges, np.bitwise_xor.reduce(tags) != 0))


def exact_totals(summands: Iterable[bytes]) -> bytes:
    """The first ranges with more digits, from summands that `total_ranges` has accepted.

    The norms keep all. The weight is rounded up: its blur lasts and its `_low_bits` do not, so their spread over many
    rounds would show the members' weights.
    """
    words = _words(np.zeros(EXACT_RANGES))
    for summand in summands:
        words.add(summand[:EXACT_BYTES])
    content = words.content()
    weight = int.from_bytes(content[:_REAL_BYTES], "little")
    dropped = max(0, weight.bit_length() - _WEIGHT_BITS)
    return ((weight >> dropped) + 1 << dropped).to_bytes(_REAL_BYTES, "little") + content[_REAL_BYTES:]


def own_and_others(own: Measurement, totals: bytes) -> tuple[list[Fraction], list[Fraction]]:
    """A member's blurred part in `exact_totals`, and the rest. No norm is rounded, so none hides a smaller one."""
    part = _blurred(own.extents, own.factors, own.norms).content()[:EXACT_BYTES]
    mine = _words(np.zeros(EXACT_RANGES))
    mine.add(part)
    rest = _words(np.zeros(EXACT_RANGES))
    rest.add(totals)
    rest.add(part, subtract=True)
    return mine.total().reals[_NAME], rest.total().reals[_NAME]


def _words(extents: Doubles) -> SumWords:
    return SumWords.of(Summand(reals={_NAME: extents.tolist()}), sites=1)
