"""Warns of what masked sums reveal although every site is honest. A node gives each kind of warning once."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from fractions import Fraction
from typing import Literal

import numpy as np
import numpy.ma  # or np.median would import it in the first round, on the event loop

from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.offload import offload
from p2pfl.sums.trees.counts import PERCENT, whole_counts
from p2pfl.sums.trees.layout import CHUNK, FLOATS, TreeBytes, TreeLayout, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined

__all__ = ["DisclosureWatch", "SumDiscloses"]

_Kind = Literal["rows", "ratio"]
_WORDS = {
    "rows": "this site has changed only a few rows of {}, and a masked mean reveals each row that no other site "
    "changes; to keep such a table at its site, name it in local= or leave it out of your pytree, in a new run",
    "ratio": "{} looks like a ratio of counts k / n, and the digits of the pooled result can reveal each site's k and "
    "n; pass weight=n to group.average, or pool both counts with group.sum",
}
_KEPT = 256  # kinds of numbers; a script may name its calls anew in each round
_FEWEST = 20  # rows of a table, and records in a ratio; 1 / 3 is more likely a constant
_CHANCE = 1e-8  # that a loss passes for a ratio in one call; a long run has many thousands
_RECENT = 8  # values of a number; they reach that chance unless 32 divides the denominator
_BFLOAT16_BITS = 8
_NAMES_OF_RATIOS = re.compile(r"accuracy|precision|recall|(?<![a-z])acc(?![a-z])", re.IGNORECASE)
_ROUNDING = 1e-4  # of the size of a weight: the error that many steps of weight decay add up to
_GAP = 30  # a trained row moves at least so many times as far as rounding moves the others
_POSITIONS = re.compile(r"position|(?<![a-z])(pos|wpe|pe)(?![a-z])", re.IGNORECASE)  # all sites train the same rows


@dataclass(frozen=True, slots=True)
class SumDiscloses(Trouble):
    """Masks do not hide a part of what a site adds."""

    kind: _Kind
    subject: str

    def __str__(self) -> str:
        return f"WARNING: {_WORDS[self.kind].format(self.subject)}"


class DisclosureWatch:
    """Looks at what a site gives to masked sums."""

    def __init__(self) -> None:
        self._numbers: dict[str, list[float]] = {}  # the last different ones
        self._has_seen_update = False

    def tell(self, node: Node, kind: _Kind, subject: str) -> None:
        if kind not in node.disclosed:
            node.disclosed.add(kind)
            node.emit(SumDiscloses(kind, subject))

    def check_numbers(self, node: Node, call: str, layout: TreeLayout, content: TreeBytes, weight: float) -> None:
        """Warn of a ratio that lacks its weight. With it, a member adds the whole count; see counts.py.

        No rounding can replace this warning. A sum of k / n and l / m is a multiple of 1 / (n m), so for sites with 30
        records each, three digits show the denominators.
        """
        for leaf, entries in layout.views(content):
            if leaf.dtype in ("f32", "f64") and len(entries) == 1 and 1e-6 < (value := float(entries[0])) < 100:
                name = f"{leaf.name} of {call}"
                recent = [*(each for each in self._numbers.pop(name, ()) if each != value), value][-_RECENT:]
                self._numbers = dict([*self._numbers.items(), (name, recent)][-_KEPT:])
                is_ratio = weight > 0 and _ends_with_ratios(recent, is_named=bool(_NAMES_OF_RATIOS.search(name)))
                if is_ratio and not whole_counts(np.array([value]), leaf.dtype, weight).any():
                    self.tell(node, "ratio", name)

    async def check_rows(self, node: Node, layout: TreeLayout, own: TreeBytes, start: TreeBytes) -> None:
        is_first, self._has_seen_update = not self._has_seen_update, True
        if is_first and (names := await offload(layout.numel, _sparse_tables, layout, own, start)):
            self.tell(node, "rows", joined(names, most=3))


def _ends_with_ratios(values: list[float], *, is_named: bool) -> bool:
    """Whether the last values have a common denominator that is no accident. `is_named`: their name says so too.

    A loss can look like a ratio in two ways. One float32 in a hundred is near a plausible fraction. And a mean of short
    floats is a true fraction, but nearly always one with a high power of two in its denominator.
    """
    unit = PERCENT if values[-1] > 1 else 1
    count = 1
    errors = []
    steps = []  # between the numbers of the shortest type in which a loss is computed
    for value in reversed(values):
        is_single = float(np.float32(value)) == value
        last_place = float(np.spacing(np.float32(value))) if is_single else math.ulp(value)
        error = last_place if unit == 1 else 2 * last_place / unit  # a percentage is rounded twice
        exact = Fraction(value) / unit
        ratio = exact.limit_denominator(int((2 * error) ** -0.5))
        if abs(ratio - exact) > error:
            return False
        count = math.lcm(count, ratio.denominator)
        errors.append(error)
        steps.append(math.ldexp(1 / unit, math.frexp(value)[1] - _BFLOAT16_BITS))
        is_rounded = 10**64 % count == 0  # as constants are, and losses in half precision
        as_float = count * math.prod(count * each for each in errors)
        as_mean = math.prod(math.gcd(count, unit << 64) * each for each in steps)
        is_proven = as_float < 1 if is_named else max(as_float, as_mean) < _CHANCE
        if count >= _FEWEST and not is_rounded and is_proven:
            return True
    return False


def _sparse_tables(layout: TreeLayout, own: TreeBytes, start: TreeBytes) -> list[str]:
    """A dead ReLU leaves a row untrained too, but in a layer with a bias, or along with a column of another matrix."""
    names = {leaf.name for leaf in layout.leaves}
    matrices = [at for at, leaf in enumerate(layout.leaves) if len(leaf.shape) == 2 and leaf.nbytes]
    trained = {at: _few_trained(layout, at, own, start) for at in matrices if layout.leaves[at].dtype in FLOATS}
    tables = []
    for at, (rows, _) in trained.items():
        name = layout.leaves[at].name
        has_bias = re.sub(r"(weight|kernel)$", "bias", name) in names - {name}
        if len(rows) >= _FEWEST and rows.any() and not has_bias and not _POSITIONS.search(name):
            units = (columns for other, (_, columns) in trained.items() if other != at and len(columns) == len(rows))
            if not any(columns[rows].mean() > 1 / 2 for columns in units):
                tables.append(name)
    return tables


def _few_trained(layout: TreeLayout, at: int, own: TreeBytes, start: TreeBytes) -> list[Vector]:
    """Marks the rows and the columns that have changed by more than weight decay, unless most of them have."""
    leaf = layout.leaves[at]
    new, old = (layout.entries(each, at).reshape(leaf.shape) for each in (own, start))
    rows, columns = (np.zeros(size) for size in leaf.shape)
    step = 1 + CHUNK // len(columns)
    with np.errstate(all="ignore"):  # a mask of attention is infinite
        after, before = (values_of(each.ravel()[:: each.size // 1000 | 1], leaf.dtype) for each in (new, old))
        decay = np.median(after[before != 0] / before[before != 0]) if before.any() else 1
        for part in (slice(first, first + step) for first in range(0, len(rows), step)):
            change = np.abs(values_of(new[part], leaf.dtype) - decay * values_of(old[part], leaf.dtype))
            rows[part] = change.max(axis=1)
            np.maximum(columns, change.max(axis=0), out=columns)
        rounding = _ROUNDING * np.abs(before).max()
        return [(each > _GAP * np.median(each)) & (np.median(each) <= rounding) for each in (rows, columns)]
