"""Blurs the ratios of counts in a pooled call whose weight is not their denominator. There is no I/O here.

A sum of k / n and l / m is a multiple of 1 / (n m), so its digits give k, n, l and m. No rounding of the result helps:
with 30 records at each site, three digits are enough. So each member moves its ratio by up to half a count, in secret.

Nobody says which numbers are ratios. A number is taken for one if it is too near a short fraction to be so by chance.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable
from fractions import Fraction
from itertools import islice
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.signing import Signer
from p2pfl.sums.trees.counts import MOST_RATIOS, PERCENT, PERCENT_BITS, ROUND_BITS, cut_to, whole_counts
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.sums.vectors import Vector

__all__ = ["RatioBlur"]

_RATIO_NAMES = re.compile(r"accuracy|precision|recall|sensitivity|specificity|(?<![a-z])(acc|f1|top_?[15])(?![a-z])")
_EXACT_NAMES = re.compile(r"loss|weight|learning.?rate|(?<![a-z])(lr|eps|epsilon)(?![a-z])")
_SINGLE_ERROR, _DOUBLE_ERROR = 1.5 * 2.0**-24, 2.0**-50  # relative; 100 * (k / n) is rounded twice
_CONSTANT_DIGITS = 4  # 0.05 is a rate. If it is 10 / 200, a total of such decimals shows no more than their total.
_FEWEST_ROWS = 10  # 1 / 3 is more likely a constant
_MOST_MOVE = 0.005  # 14 / 15 may be 280 / 300, so half a count of the reduced fraction can be many true ones
_MOST_RELATIVE_MOVE = 0.01  # for a number that may be a rate or a loss
_LIKELY, _PROVEN = 1e-2, 1e-6  # bounds on `_Reading.chance`; a single can be likely up to about 300 rows
_RECENT = 3  # values under one name; unnamed calls for a loss and for an accuracy take turns
_MOST_ALONE = 3  # entries that are judged one by one, as in [loss, accuracy]
_SAMPLE = 8  # entries by which a longer array is judged
_KEPT = 1 << 12  # names of numbers; a script may name its calls anew in each round


class _Reading(NamedTuple):
    """A number as a ratio."""

    value: float
    unit: int
    """1, or 100 for a percentage."""
    error: float
    """The most that rounding has moved the ratio."""
    rows: int
    """The denominator of the nearest short fraction; 0 if none is within that error."""

    @property
    def chance(self) -> float:
        """That any number is so near a fraction with no larger denominator."""
        return self.rows**2 * self.error if self.rows else 1.0

    def fits(self, rows: int) -> bool:
        count = self.value / self.unit * rows
        return rows > 0 and abs(count - round(count)) <= rows * self.error


class RatioBlur:
    """Blurs the pooled values of one member. It keeps their recent denominators, since a test set seldom changes."""

    def __init__(self) -> None:
        self._recent: dict[tuple[str, int], dict[_Reading, float]] = {}  # with the width of each blur

    def blurred(
        self, signer: Signer, call: str, layout: TreeLayout, addend: TreeAddend, leaves: Iterable[int]
    ) -> TreeAddend:
        """A copy in which the ratios in these leaves have moved, or `addend` if there is none. `call`: its name."""
        content = None
        for number in leaves:
            leaf = layout.leaves[number]
            if leaf.dtype not in ("f32", "f64") or math.prod(leaf.shape) > MOST_RATIOS:
                continue
            values = layout.entries(addend.content, number).astype(np.float64)
            is_count = whole_counts(values, leaf.dtype, addend.weight) != 0  # the sum gets that count itself
            widths = self._widths(f"{call} {leaf.name}".lower(), np.where(is_count, 0, values))
            for at, width in widths.items():
                if content is None:
                    content = layout.joined(addend.content).copy()
                layout.entries(content, number)[at] += width * _draw(signer, values[at])
        return addend if content is None else addend._replace(content=content)

    def _widths(self, name: str, values: Vector) -> dict[int, float]:
        """The most that each ratio among the entries of a leaf moves, by its place."""
        is_known = bool(_RATIO_NAMES.search(name))
        if (_EXACT_NAMES.search(name) and not is_known) or not ((values >= 0) & (values <= PERCENT)).all():
            return {}
        unround = np.flatnonzero(values != cut_to(values, ROUND_BITS)).tolist()
        if len(values) > _MOST_ALONE and not is_known:
            sample = list(islice(filter(None, (_read(float(values[at])) for at in unround)), _SAMPLE))
            # Each entry adds a factor, which chance alone makes about a third.
            if math.prod(10 * each.chance for each in sample) > _LIKELY**2:
                return {}
            is_known = True
        readings = {at: _read(float(values[at])) for at in unround}
        widths = {at: self._width((name, at), each, is_known=is_known) for at, each in readings.items() if each}
        return {at: width for at, width in widths.items() if width}

    def _width(self, key: tuple[str, int], reading: _Reading, *, is_known: bool) -> float:
        """The same for one entry. A sum that is tried again must not take its own value for an earlier one."""
        if len(self._recent) > _KEPT:
            self._recent.clear()
        recent = self._recent.get(key, {})
        if reading not in recent:
            width = _width_after(list(recent), reading, is_known=is_known)
            recent = dict([*recent.items(), (reading, width)][-_RECENT:])
            self._recent[key] = recent
        return recent[reading]


def _draw(signer: Signer, value: float) -> float:
    """From -1 to 1. A value always gets the same, or the mean of many calls would have no blur."""
    # This signature is never sent. Unlike a drawn secret, it is the same after a restart.
    secret = signer.sign(b"p2pfl blur of a ratio" + np.float32(value).tobytes())
    return int.from_bytes(hashlib.shake_256(secret.encode()).digest(8)) / 2**63 - 1


def _read(value: float) -> _Reading | None:
    """None for a short decimal, which is taken for a constant."""
    unit = PERCENT if value > 1 else 1
    ratio = value / unit
    is_single = value == cut_to(np.array(value), PERCENT_BITS)
    error = _SINGLE_ERROR if is_single else _DOUBLE_ERROR
    if abs(float(f"{ratio:.{_CONSTANT_DIGITS}g}") - ratio) <= error * ratio:
        return None
    # A small 1 - k / n has the error of a number near 1, and in a single no finer bits than that.
    if is_single and not (unit == 1 and (value * 2**24).is_integer()):
        error *= ratio
    nearest = (Fraction(value) / unit).limit_denominator(int(error**-0.5))
    is_near = nearest > 0 and abs(nearest - ratio) <= error
    return _Reading(value, unit, error, nearest.denominator if is_near else 0)


def _width_after(recent: list[_Reading], reading: _Reading, *, is_known: bool) -> float:
    """Half a count; 0 unless the number is a ratio. `is_known`: whether its name or its array says that it is one."""
    fitting = [each.rows for each in recent if reading.fits(each.rows)]
    rows = max([reading.rows, *fitting])  # the fraction may have been reduced
    # One single in 200 is a likely ratio by chance. So a number that has been none for a while needs proof.
    is_doubted = len(recent) == _RECENT and all(each.chance > _LIKELY for each in recent)
    is_proven = is_known or reading.chance < _PROVEN
    is_likely = bool(fitting) or (reading.chance < _LIKELY and not is_doubted)
    if rows < _FEWEST_ROWS or not (is_proven or is_likely):
        return 0.0
    width = reading.unit * min(0.5 / rows, _MOST_MOVE)
    # A rate in its warm-up, such as 0.1 * 2 / 3, has a five in its denominator. And 1 / n may be a step or a delta.
    may_be_rate = rows % 5 == 0 or round(reading.value / reading.unit * rows) == 1
    if is_known or (is_proven and not may_be_rate):
        return width
    return min(width, _MOST_RELATIVE_MOVE * reading.value)
