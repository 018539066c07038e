"""Exact sums of all sites: their numbers, and the pairwise masks that hide each site's share. There is no I/O here.

Counts are 64-bit integers. Other numbers are 192-bit integers with 64 bits after the point. Nothing is clipped, and the
order of addition does not matter.

Each site signs one public key. Two sites derive a mask from their shared secret, the signed list of all keys, the
number of the sum, the question and the layout of the answer. One adds the mask, and the other subtracts it. So the
masks cancel out only in the sum of all sites of the list, and only if all have answered the same question.
"""

from __future__ import annotations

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
from p2pfl.crypto.masks import Binding, agree, draw, public_of
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, CourseError, RemoteProtocolError

__all__ = ["MIN_MASKED", "PairMasks", "SignedKey", "SiteList", "SumWords", "Summand", "Total", "exact_sum", "is_signed"]

MIN_MASKED = 3
"""The fewest sites of a masked sum. Each of two could subtract its own share."""

_TAG = b"p2pfl exact sums v1\0"
_POINT, _REAL_BITS, _COUNT_BITS = 64, 192, 64
_LIMB_BITS = 32  # a limb is held in 64 bits, so carries can wait until all is added
_LIMBS, _REAL_BYTES = _REAL_BITS // _LIMB_BITS, _REAL_BITS // 8

_Layout = tuple[tuple[tuple[str, int], ...], tuple[tuple[str, int], ...]]  # names and lengths of counts, and of reals


@dataclass(frozen=True, slots=True)
class Summand:
    """The answer of one site: vectors by name, usually that of a column. All sites need the same names and lengths."""

    counts: Mapping[str, Sequence[int] | NDArray[np.integer]] = field(default_factory=dict)
    reals: Mapping[str, Sequence[float | Fraction] | NDArray[np.floating]] = field(default_factory=dict)
    """They are rounded to multiples of 2^-64."""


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
    """A summand or a sum as integers modulo 2^64 and 2^192. `layout`: its names and lengths, encoded."""

    def __init__(self, layout: bytes, content: bytes) -> None:
        """Raises ValueError if the layout is malformed, or the content has another size."""
        self.layout = layout
        self._parts: _Layout = msgspec.msgpack.decode(layout, type=_Layout)
        counts, reals = (sum(length for _, length in part) for part in self._parts)
        if any(length < 0 for part in self._parts for _, length in part):
            raise ValueError("a length is negative")
        if len(content) != 8 * counts + _REAL_BYTES * reals:
            raise ValueError("the words do not fit their layout")
        self._counts = np.frombuffer(content, "<u8", counts).copy()
        self._limbs = np.frombuffer(content, "<u4", offset=8 * counts).astype(np.int64).reshape(reals, _LIMBS)

    @classmethod
    def of(cls, summand: Summand, sites: int) -> Self:
        """Encode one of so many summands. Raises CourseError, with the name, if their sum could overflow."""
        counts, reals = sorted(summand.counts.items()), sorted(summand.reals.items())
        layout = [[(name, len(values)) for name, values in part] for part in (counts, reals)]
        content = [_count_bytes(name, values, sites) for name, values in counts]
        content += [_real_bytes(name, value, sites) for name, values in reals for value in values]
        return cls(msgspec.msgpack.encode(layout), b"".join(content))

    def add(self, content: bytes | bytearray, *, subtract: bool = False) -> None:
        """Add or subtract words of the same layout. Raises ValueError if they have another size."""
        if len(content) != self.nbytes:
            raise ValueError("the words do not fit their layout")
        step = np.subtract if subtract else np.add
        step(self._counts, np.frombuffer(content, "<u8", len(self._counts)), out=self._counts)
        limbs = np.frombuffer(content, "<u4", offset=self._counts.nbytes).reshape(-1, _LIMBS)
        step(self._limbs, limbs, out=self._limbs)

    @property
    def nbytes(self) -> int:
        """The size of `content`."""
        return self._counts.nbytes + _REAL_BYTES * len(self._limbs)

    def content(self) -> bytes:
        """The integers, little-endian: first the counts, then the reals."""
        for limb in range(_LIMBS - 1):
            self._limbs[:, limb + 1] += self._limbs[:, limb] >> _LIMB_BITS
        self._limbs &= (1 << _LIMB_BITS) - 1
        return self._counts.tobytes() + self._limbs.astype("<u4").tobytes()

    def total(self) -> Total:
        """Decode the numbers. They mean something only if all masks have cancelled out."""
        content, at = self.content(), 0
        counts, reals = {}, {}
        for name, length in self._parts[0]:
            counts[name] = np.frombuffer(content, "<i8", length, at).copy()
            at += 8 * length
        for name, length in self._parts[1]:
            starts = range(at, at := at + _REAL_BYTES * length, _REAL_BYTES)
            whole = (int.from_bytes(content[start : start + _REAL_BYTES], "little", signed=True) for start in starts)
            reals[name] = [Fraction(each, 1 << _POINT) for each in whole]
        return Total(counts, reals)


def _count_bytes(name: str, values: Sequence[int] | NDArray[np.integer], sites: int) -> bytes:
    array = np.asarray(values)
    if not array.size:
        return b""
    if max(int(array.max()), -int(array.min())) * sites >= 1 << (_COUNT_BITS - 1):
        raise _overflow(name)
    if array.ndim != 1 or array.dtype.kind not in "iub":
        raise TypeError(f"the counts of {name!r} must be a vector of integers")
    return array.astype("<i8").tobytes()


def _real_bytes(name: str, value: float | Fraction | np.floating, sites: int) -> bytes:
    try:
        whole = round(Fraction(value.item() if isinstance(value, np.generic) else value) * (1 << _POINT))
    except (OverflowError, ValueError):  # infinity, NaN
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

    def __init__(self, scope: str, signer: Signer) -> None:
        self._scope, self._signer = scope, signer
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
        if len(listed.sites) < MIN_MASKED:
            raise AggregationAborted(f"a masked sum needs {MIN_MASKED} sites, but the list has {len(listed.sites)}")
        if len({advert.key for advert in listed.adverts}) < len(listed.adverts):
            raise AggregationAborted("two sites of the list have the same key")
        others = (advert for advert in listed.adverts if advert != self.advert)
        self._secrets = {advert: self._secrets.get(advert) or self._agreed(advert) for advert in others}
        self.joined = listed

    def _agreed(self, advert: SignedKey) -> bytes:
        if not is_signed(advert, self._scope, self._signer):
            raise AggregationAborted("has not signed its key for the sums of this run", culprits=(advert.peer,))
        try:
            return agree(self._key, advert.key)
        except RemoteProtocolError as error:
            raise AggregationAborted("has signed a key of low order", culprits=(advert.peer,)) from error

    def masked(self, words: SumWords, number: int, question: bytes) -> bytes:
        """The content of a summand with the masks of all pairs. Never mask two different answers to one question."""
        assert self.joined is not None, "`join` runs first"
        asked = f"{number} {hashlib.sha256(question).hexdigest()}"
        binding = Binding(self.joined.digest, asked, hashlib.sha256(words.layout).hexdigest())
        hidden, mask = SumWords(words.layout, words.content()), bytearray(words.nbytes)
        for other, secret in self._secrets.items():
            draw(secret, binding, 0, memoryview(mask))
            hidden.add(mask, subtract=other.peer < self.advert.peer)
        return hidden.content()
