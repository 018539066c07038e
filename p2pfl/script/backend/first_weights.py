"""Judges a site's first weights. A run begins with one site's, which reach the others without a mask."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np

from p2pfl.errors import PolicyError
from p2pfl.modules.buffers import KEEP_LOCAL, is_blank, is_random, is_replaced
from p2pfl.node.events import Note
from p2pfl.privacy.gate import Gate
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined

__all__ = ["FirstTensors"]

_KEEP = f"{KEEP_LOCAL} at all sites, or leave it out of your pytree"
_MARKED = 32  # entries of a matrix; a hash of fewer could be undone, and a pytree may have data among its floats
_MARK_BYTES = 4


class FirstTensors:
    """One site's first weights. Tensors go by the numbers of their leaves."""

    def __init__(self, layout: TreeLayout, content: TreeBytes, statistics: Collection[int], gate: Gate) -> None:
        self.layout = layout
        self.content = content
        self.gate = gate
        leaves = layout.leaves
        self.buffers = sorted({*statistics, *(at for at, leaf in enumerate(leaves) if leaf.dtype not in FLOATS)})
        counters = (at for at in self.buffers if leaves[at].name.endswith("num_batches_tracked"))
        self.running = {*named_statistics(layout), *counters}
        """The buffers that any batch moves, even one that only tries the model out."""
        matrices = {at for at, leaf in enumerate(leaves) if len(leaf.shape) > 1 and math.prod(leaf.shape) >= _MARKED}
        self.marks = {at: self._mark(at) for at in sorted(matrices.difference(self.buffers))}
        """Short hashes of the parameters."""

    def _values(self, number: int, count: int | None = None) -> Vector:
        return values_of(self.layout.entries(self.content, number)[:count], self.layout.leaves[number].dtype)

    def rounded(self, number: int, count: int | None = None) -> bytes:
        """The first entries, in a form that ignores the last bits in which a seed or formula differs by processor."""
        values = self._values(number, count)
        if self.layout.leaves[number].dtype not in FLOATS:
            return values.tobytes()
        if len(values) > _MARKED:  # among many entries, some would be rounded the other way
            sizes = np.abs(np.nan_to_num(values, posinf=1, neginf=1))
            values = np.array([each.sum(dtype=np.float64) for each in np.array_split(sizes, _MARKED)])
        fractions, exponents = np.frexp(values)
        return fractions.astype("<f2").tobytes() + exponents.astype("<i2").tobytes()

    def _mark(self, number: int) -> bytes:
        return hashlib.blake2b(self.rounded(number, _MARKED), digest_size=_MARK_BYTES).digest()

    def names(self, numbers: Iterable[int]) -> str:
        return joined([self.layout.leaves[number].name for number in sorted(numbers)], most=3)

    def filled(self, numbers: Iterable[int]) -> list[int]:
        """Those of these buffers that have other values than a new layer."""
        return [number for number in numbers if not is_blank(self._values(number))]

    def unexplained(self, numbers: Iterable[int]) -> list[int]:
        """Those of these buffers that come from this site's data, if the other sites have other values."""
        filled = self.filled(number for number in numbers if number not in self.running)
        return [at for at in filled if not is_random(self.layout.leaves[at].name, self._values(at))]

    def check_buffers(self, unequal: Iterable[int]) -> None:
        """Raise PolicyError if any of these buffers, which other sites are not known to have, holds data."""
        if found := self.unexplained(unequal):
            cause = f"this site has its own values in {self.names(found)}, which would show its data to the others"
            self.gate.stop("data_buffers", cause, f"pool such a buffer with group.average first, or {_KEEP}")

    def refuse_unmasked(self, unequal: Collection[int], rule: str) -> None:
        """Raise PolicyError for a policy that requires masks. Under that, it is not enough that buffers look random."""
        if unequal:
            raise PolicyError(
                f"the policy requires masks or noise, but the sites differ in {self.names(unequal)}, which would leave "
                f"without either; if such a buffer is random, use one seed at all sites, and otherwise {_KEEP}",
                (rule,),
            )

    def check_parameters(self, others: Sequence[Mapping[int, bytes]]) -> None:
        """Raise PolicyError if other sites agree on a tensor that this one lacks. `others`: their `marks`.

        The run cannot simply begin with theirs: they may have the same seed, and only this site the checkpoint.
        """
        lacking = []
        for number, own in self.marks.items():
            counts = Counter(marks[number] for marks in others if number in marks)
            own_side = 1 + counts.pop(own, 0)
            if max(counts.values(), default=0) >= max(2, own_side):
                lacking.append(number)
        if lacking:
            cause = f"the run would begin with this site's {self.names(lacking)}, but the others agree on other values"
            self.gate.stop("other_first_weights", cause, "load the same checkpoint, or use the same seed, at all sites")

    def check_replaced(self, common: TreeBytes, rounds: int) -> Note | None:
        """Judge the first global model that this site gets. Raises PolicyError before the run's first mean.

        After it, a training may have changed any buffer, so a difference proves nothing.
        """
        replaced = []
        for number in self.unexplained(self.buffers):
            theirs = values_of(self.layout.entries(common, number), self.layout.leaves[number].dtype)
            if is_replaced(self._values(number), theirs):
                replaced.append(number)
        if not rounds:
            self.check_buffers(replaced)
        if not (rounds and replaced) or self.gate.accepts("data_buffers"):
            return None
        return Note(f"the global model replaces this site's {self.names(replaced)}; to keep such a buffer, {_KEEP}")
