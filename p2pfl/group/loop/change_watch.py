"""Notices the changes of a model that no mean will get, so that none is dropped or scored in silence."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.errors import UserError
from p2pfl.group.loop.models import SharedModel, memory_of
from p2pfl.node.events import Trouble
from p2pfl.sums.trees.flat import FlatTree, TreeLeaf
from p2pfl.sums.trees.layout import CHUNK, TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector

__all__ = ["ChangeDropped", "ChangeWatch", "OtherModelScored"]

_COMPARED = 4 * CHUNK  # entries at once, whose truth values stay in the cache
_UNSIGNED = {size: np.dtype(f"u{size}") for size in (1, 2, 4, 8)}


@dataclass(frozen=True, slots=True)
class ChangeDropped(Trouble):
    """The global model replaces a change that this member's script has made outside a training."""

    name: str
    round: int
    is_after_mean: bool
    has_overlap: bool = False

    def __str__(self) -> str:
        number = self.round + 1
        if self.is_after_mean and self.has_overlap:
            return (
                f"WARNING: {self.name} was changed after the mean of round {number}, and with overlap the global "
                "model replaces parts of that change; to keep it, make it after the loop, and go on in a second one"
            )
        if self.is_after_mean:
            return (
                f"WARNING: {self.name} was changed after the mean of round {number}, and the global model replaces "
                "that change. To keep the change, make it at the top of the next round or after the loop. To keep the "
                "layer at this site, name it in local= and begin a new run"
            )
        return (
            f"WARNING: the loop was left in round {number} before its mean, so the global model has replaced the "
            f"change of {self.name}; to keep it, call round.average() before break, or make it after the loop"
        )


@dataclass(frozen=True, slots=True)
class OtherModelScored(Trouble):
    """This site pools a number after a loop, while its model differs from the one with which that loop has ended."""

    name: str

    def __str__(self) -> str:
        return (
            f"WARNING: {self.name} was changed after the loop, so the numbers that are pooled now do not describe the "
            "run's model, and are shown with '(changed model)'. That is right after personalization. To make the best "
            "round the run's result, load its weights at the top of one more round, and call round.average()"
        )


class ChangeWatch:
    """Finds each kind of change once. Its comparisons block."""

    def __init__(self, model: SharedModel, *, is_active: bool, has_overlap: bool) -> None:
        self._model = model
        self._watches_loads = is_active
        self._has_overlap = has_overlap
        self._loaded: tuple[FlatTree[Any], TreeBytes] | None = None
        self._found: tuple[TreeBytes, Any] | None = None  # see `holder_of`

    @property
    def numel(self) -> int:
        """The entries that the comparisons read."""
        return 0 if self._loaded is None else self._loaded[0].layout.numel

    def note_load(self, form: FlatTree[Any], content: TreeBytes) -> None:
        self._found = None
        if self._watches_loads:
            self._loaded = form, content

    def forget_load(self) -> None:
        """Record that the model is meant to differ from what was loaded last."""
        self._loaded = None

    def holder_of(self, content: TreeBytes) -> Any:
        """The model's tree if `dropped` has just found these very numbers in it; otherwise None."""
        return self._found[1] if self._found is not None and self._found[0] is content else None

    def forget_finding(self) -> None:
        """Call it before the script runs again."""
        self._found = None

    def dropped(self, round: int, *, is_after_mean: bool) -> ChangeDropped | None:
        """The warning for a model that has changed since the last load."""
        loaded = self._loaded
        self._loaded = None
        if loaded is None or not (name := self.difference(*loaded)):
            return None
        self._watches_loads = False
        return ChangeDropped(name, round, is_after_mean, self._has_overlap)

    def difference(self, form: FlatTree[Any], content: TreeBytes) -> str:
        """The name of the first shared tensor that lacks these numbers; empty if there is none."""
        try:
            tree = self._model.shared()
            if any(map(_is_donated, walk(tree)[0])):
                return "the model"
            leaves, present = FlatTree.form_of(tree)
        except UserError:  # the next mean says what is wrong with it
            return ""
        if present.layout.leaves != form.layout.leaves:
            return "the model"
        changed = {at for at, leaf in enumerate(leaves) if not _has_bytes(leaf, form.layout.entries(content, at))}
        if not changed:
            self._found = content, tree
            return ""
        lasts = {memory_of(leaf): at for at, (_, leaf) in enumerate(walk(tree)[0])}  # a tied tensor has its last load
        return next((leaves[at].spec.name for at in lasts.values() if at in changed), "")


def _is_donated(named: tuple[str, Any]) -> bool:
    """Whether a step of JAX has consumed a leaf, which then cannot be read."""
    _, leaf = named
    return hasattr(leaf, "is_deleted") and bool(leaf.is_deleted())


def _has_bytes(leaf: TreeLeaf, entries: Vector) -> bool:
    bits = _UNSIGNED[entries.itemsize]  # NaN is then equal to itself
    present = leaf.raw().view(bits)
    expected = entries.view(bits)
    for start in range(0, len(present), _COMPARED):
        if np.count_nonzero(present[start : start + _COMPARED] != expected[start : start + _COMPARED]):
            return False
    return True
