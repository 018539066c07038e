"""Exact sums of all sites: their numbers, and the pairwise masks that hide each site's share. There is no I/O here.

Counts are 64-bit integers, or narrower ones if a method knows a limit of their totals. Other numbers are 192-bit
integers with 64 bits after the point. Nothing is clipped, and the order of addition does not matter.

Each site signs one public key. Two sites derive a mask from their shared secret, the signed list of all keys, the
number of the sum, the question and the layout of the answer. One adds the mask, and the other subtracts it. So the
masks cancel out only in the sum of all sites of the list, and only if all have answered the same question.

The masks are also bound to the site's `terms`, such as its course. Otherwise a hub could give the other sites a course
under which they add zeros.
"""

import copy
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import pairwise
from typing import Self

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.aead import KEY_BYTES
from p2pfl.crypto.masks import Binding, agree, check_distinct, draw, public_of
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, CourseError, RemoteProtocolError
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["PairMasks", "SignedKey", "SiteList", "SumWords", "Summand", "Total", "exact_sum", "is_signed"]

_TAG = b"p2pfl exact sums v2\0"
_POINT, _REAL_BITS, _COUNT_BITS = 64, 192, 64
_LIMB_BITS = 32  # a limb is held in 64 bits, so carries can wait until all is added
_LIMBS, _REAL_BYTES = _REAL_BITS // _LIMB_BITS, _REAL_BITS // 8
_PLANES = {32: "<u4", 16: "<u2", 8: "u1", 4: "u1"}  # narrow counts travel as arrays of these many of their bits


class _SumLayout(msgspec.Struct, array_like=True):
    """The names and lengths of the vectors."""

    counts: tuple[tuple[str, int], ...]
    reals: tuple[tuple[str, int], ...]
    count_bits: int = _COUNT_BITS


@dataclass(frozen=True, slots=True)
class Summand:
    """The answer of one site: vectors by name, usually that of a column. All sites need the same names and lengths."""

    counts: Mapping[str, Sequence[int] | NDArray[np.integer]] = field(default_factory=dict)
    reals: Mapping[str, Sequence[float | Fraction] | NDArray[np.floating]] = field(default_factory=dict)
    """They are rounded to multiples of 2^-64."""
    count_bits: int = _COUNT_BITS
    """The bits in which a count travels: 32 to 64, in steps of 4. With fewer than 64, the method must make sure that
    the total of all sites fits, with its sign."""


@dataclass(frozen=True, slots=True)
class Total:
    """The sum of the summands of all sites."""

    counts: Mapping[str, NDArray[np.int64]]
    reals: Mapping[str, list[Fraction]]


def exact_sum(values: NDArray[np.floating], name: str) -> Fraction:
    """Add the values of a column without an error, after cutting each to a multiple of 2^-64.

    So a total is the same however the rows are dealt to sites. Raises CourseError for NaN and infinity.

    >>> exact_sum(np.array([1e30, 0.25, -1e30]), "price")
    Fraction(1, 4)
    """
    rest = np.array(values, dtype=np.float64)
    largest = float(np.abs(rest).max(initial=0.0))
    if not largest < 2.0 ** (_REAL_BITS - 1 - _POINT):
        raise _overflow(name)
    total, top = 0, int(np.frexp(largest)[1]) // _LIMB_BITS * _LIMB_BITS
    for shift in range(top, -_POINT - 1, -_LIMB_BITS):
        digits = np.trunc(rest * 2.0**-shift)
        rest -= digits * 2.0**shift
        total += int(digits.astype(np.int64).sum()) << (shift + _POINT)
    return Fraction(total, 1 << _POINT)


def _overflow(name: str) -> CourseError:
    return CourseError(
        f"the column {name!r} has numbers that are not finite, or too large for an exact sum; give it in larger units, "
        "or leave it out with data.drop"
    )


class SumWords:
    """A summand or a sum as integers modulo powers of two. `layout`: its names and lengths, encoded.

    Content that is `wide` has 64 bits for each count, whatever the layout says. It is quicker, and stays on this host.
    """

    def __init__(self, layout: bytes, content: bytes, *, wide: bool = False) -> None:
        """Raises ValueError if the layout is malformed, or the content has another size."""
        self.layout = layout
        found = msgspec.msgpack.decode(layout, type=_SumLayout)
        self._parts, self._bits = (found.counts, found.reals), found.count_bits
        counts, reals = (sum(length for _, length in part) for part in self._parts)
        if any(length < 0 for part in self._parts for _, length in part) or self._bits not in range(32, 65, 4):
            raise ValueError("a length is negative, or the counts have an impossible width")
        self.nbytes = -(-counts * self._bits // 8) + _REAL_BYTES * reals
        """The size of `content`."""
        self.wide_nbytes = 8 * counts + _REAL_BYTES * reals
        if len(content) != (self.wide_nbytes if wide else self.nbytes):
            raise ValueError("the encoded numbers do not fit their layout")
        self._counts, self._limbs = np.zeros(counts, np.uint64), np.zeros((reals, _LIMBS), np.int64)
        self.add(content, wide=wide)

    @classmethod
    def of(cls, summand: Summand, sites: int) -> Self:
        """Encode one of so many summands. Raises CourseError, with the name, if their sum could overflow."""
        counts, reals = sorted(summand.counts.items()), sorted(summand.reals.items())
        layout = [[(name, len(values)) for name, values in part] for part in (counts, reals)]
        bits = summand.count_bits
        limit = 1 << (bits - 1) if bits < _COUNT_BITS else -(-(1 << (bits - 1)) // sites)
        content = [_count_bytes(name, values, limit) for name, values in counts]
        content += [_real_bytes(name, value, sites) for name, values in reals for value in values]
        return cls(msgspec.msgpack.encode([*layout, bits]), b"".join(content), wide=True)

    def add(self, content: bytes | bytearray, *, subtract: bool = False, wide: bool = False) -> None:
        """Add or subtract words of the same layout. Raises ValueError if they have another size."""
        if len(content) != (self.wide_nbytes if wide else self.nbytes):
            raise ValueError("the encoded numbers do not fit their layout")
        step = np.subtract if subtract else np.add
        if len(self._counts):
            counts = _unpacked(content, len(self._counts), _COUNT_BITS if wide else self._bits)
            step(self._counts, counts, out=self._counts)
        if len(self._limbs):
            limbs = np.frombuffer(content, "<u4", offset=len(content) - _REAL_BYTES * len(self._limbs))
            step(self._limbs, limbs.reshape(-1, _LIMBS), out=self._limbs)

    def copied(self) -> Self:
        """The same words, to which others can be added."""
        found = copy.copy(self)
        found._counts, found._limbs = self._counts.copy(), self._limbs.copy()
        return found

    def content(self, *, wide: bool = False) -> bytes:
        """The integers, little-endian: first the counts, then the reals."""
        return _packed(self._counts, _COUNT_BITS if wide else self._bits) + self._real_content()

    def _real_content(self) -> bytes:
        for limb in range(_LIMBS - 1 if len(self._limbs) else 0):
            self._limbs[:, limb + 1] += self._limbs[:, limb] >> _LIMB_BITS
        self._limbs &= (1 << _LIMB_BITS) - 1
        return self._limbs.astype("<u4").tobytes()

    def total(self) -> Total:
        """Decode the numbers. They mean something only if all masks have cancelled out."""
        spare = _COUNT_BITS - self._bits
        signed, at = (self._counts << np.uint64(spare)).view(np.int64) >> spare, 0
        counts, reals = {}, {}
        for name, length in self._parts[0]:
            counts[name] = signed[at : (at := at + length)]
        content, at = self._real_content(), 0
        for name, length in self._parts[1]:
            starts = range(at, at := at + _REAL_BYTES * length, _REAL_BYTES)
            whole = (int.from_bytes(content[start : start + _REAL_BYTES], "little", signed=True) for start in starts)
            reals[name] = [Fraction(each, 1 << _POINT) for each in whole]
        return Total(counts, reals)


def _packed(words: NDArray[np.uint64], bits: int) -> bytes:
    """The lowest bits of each word."""
    if bits == _COUNT_BITS:
        return words.astype("<u8", copy=False).tobytes()
    planes, shift = [], 0
    for width in (width for width in _PLANES if bits & width):
        plane = (words >> np.uint64(shift) if shift else words).astype(_PLANES[width])
        if width == 4:  # two in a byte: the first half of the words, and the second
            half = -(-len(plane) // 2)
            plane, upper = plane[:half] & 15, plane[half:] << 4
            plane[: len(upper)] |= upper
        planes.append(plane.tobytes())
        shift += width
    return b"".join(planes)


def _unpacked(content: bytes | bytearray, count: int, bits: int) -> NDArray[np.uint64]:
    """The inverse of `_packed`, for so many words at the start of `content`."""
    if bits == _COUNT_BITS:
        return np.frombuffer(content, "<u8", count)
    halves, shift = np.zeros((count, 2), "<u4"), 0
    halves[:, 0] = np.frombuffer(content, "<u4", count)
    upper = np.zeros(count, np.uint32)
    for width in (width for width in _PLANES if bits & width & 31):
        plane = np.frombuffer(
            content, _PLANES[width], -(-count // 2) if width == 4 else count, count * (32 + shift) // 8
        )
        upper |= (np.concatenate([plane & 15, plane >> 4])[:count] if width == 4 else plane).astype(np.uint32) << shift
        shift += width
    halves[:, 1] = upper
    return halves.view("<u8")[:, 0]


def _count_bytes(name: str, values: Sequence[int] | NDArray[np.integer], limit: int) -> bytes:
    array = np.asarray(values)
    if not array.size:
        return b""
    if max(int(array.max()), -int(array.min())) >= limit:
        raise _overflow(name)
    if array.ndim != 1 or array.dtype.kind not in "iub":
        raise TypeError(f"the counts of {name!r} must be a vector of integers")
    return array.astype("<i8", copy=False).tobytes()


def _real_bytes(name: str, value: float | Fraction | np.floating, sites: int) -> bytes:
    if not value:  # as most bins of the metrics are
        return bytes(_REAL_BYTES)
    try:
        whole = round((value.item() if isinstance(value, np.generic) else value) * (1 << _POINT))  # an exact product
    except OverflowError, ValueError:  # infinity, NaN
        raise _overflow(name) from None
    if abs(whole) * sites >= 1 << (_REAL_BITS - 1):
        raise _overflow(name)
    return whole.to_bytes(_REAL_BYTES, "little", signed=True)


@dataclass(frozen=True, slots=True)
class SignedKey:
    """The public key of a site, with its signature."""

    peer: str
    key: bytes
    signature: str


def _statement(scope: str, key: bytes) -> bytes:
    return _TAG + msgspec.msgpack.encode((scope, key))


def is_signed(advert: SignedKey, scope: str, signer: Signer) -> bool:
    """Whether a site has signed this key for the sums of this `scope`, which names the run and the topic."""
    return len(advert.key) == KEY_BYTES and signer.verifies(
        advert.peer, _statement(scope, advert.key), advert.signature
    )


class SiteList:
    """The signed keys of all sites of a sum, sorted by id."""

    def __init__(self, scope: str, adverts: Iterable[SignedKey]) -> None:
        self.adverts = tuple(adverts)
        self.sites = tuple(advert.peer for advert in self.adverts)
        entries = [(advert.peer, advert.key) for advert in self.adverts]
        self.digest = hashlib.sha256(_TAG + msgspec.msgpack.encode((scope, entries))).digest()


class PairMasks:
    """The key of one site, and the secrets that it shares with the other sites of a list."""

    def __init__(self, scope: str, signer: Signer, terms: str = "") -> None:
        self._scope, self._signer = scope, signer
        self._terms = terms
        self._key = signer.draw(KEY_BYTES)
        public = public_of(self._key)
        self.advert = SignedKey(signer.peer_id, public, signer.sign(_statement(scope, public)))
        self.joined: SiteList | None = None
        self._secrets: dict[SignedKey, bytes] = {}

    def join(self, adverts: Iterable[SignedKey]) -> None:
        """Check a list, and use it from now on. Raises AggregationAborted."""
        listed = SiteList(self._scope, adverts)
        if any(one >= other for one, other in pairwise(listed.sites)):
            raise AggregationAborted("the list of sites is not sorted by id, or has an id twice")
        if self.advert not in listed.adverts:
            raise AggregationAborted("the list of sites does not have our own entry as we signed it")
        if len(listed.sites) < FEWEST_MASKED:
            raise AggregationAborted(f"a masked sum needs {FEWEST_MASKED} sites, but the list has {len(listed.sites)}")
        if len({advert.key for advert in listed.adverts}) < len(listed.adverts):
            raise AggregationAborted("two sites of the list have the same key")
        others = (advert for advert in listed.adverts if advert != self.advert)
        secrets = {advert: self._secrets.get(advert) or self._agreed(advert) for advert in others}
        check_distinct(secrets.values())
        self._secrets = secrets
        self.joined = listed

    def _agreed(self, advert: SignedKey) -> bytes:
        if not is_signed(advert, self._scope, self._signer):
            raise AggregationAborted("has not signed its key for the sums of this run", culprits=(advert.peer,))
        try:
            secret = agree(self._key, advert.key)
        except RemoteProtocolError as error:
            raise AggregationAborted("has signed a key of low order", culprits=(advert.peer,)) from error
        return hashlib.sha256(_TAG + secret + self._terms.encode()).digest()

    def masked(self, words: SumWords, number: int, question: bytes) -> bytes:
        """The content of a summand with the masks of all pairs. Never mask two different answers to one question."""
        assert self.joined is not None, "`join` runs first"
        asked = f"{number} {hashlib.sha256(question).hexdigest()}"
        binding = Binding(self.joined.digest, asked, hashlib.sha256(words.layout).hexdigest())
        hidden, mask = words.copied(), bytearray(words.wide_nbytes)
        for other, secret in self._secrets.items():
            draw(secret, binding, memoryview(mask))
            hidden.add(mask, subtract=other.peer < self.advert.peer, wide=True)
        return hidden.content()
