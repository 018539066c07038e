"""Notices the changes of a model that no mean will get, so that none is dropped or scored in silence."""

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.errors import UserError
from p2pfl.script.backend.models import SharedModel, memory_of
from p2pfl.script.stop_checks.dropped_change import WHOLE_MODEL, ModelEdit, edit_among
from p2pfl.sums.trees.flat import FlatTree, TreeLeaf
from p2pfl.sums.trees.layout import CHUNK, TreeBytes
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector

if TYPE_CHECKING:
    from p2pfl.modules.checksums import Checksum

__all__ = ["ChangeWatch"]

_COMPARED = 4 * CHUNK  # entries at once, whose truth values stay in the cache
_UNSIGNED = {size: np.dtype(f"u{size}") for size in (1, 2, 4, 8)}


class ChangeWatch:
    """Finds changes until one of a weight is found. Its comparisons block.

    A tensor on a device is compared by its checksum, so that it need not be copied to the host.
    """

    def __init__(self, model: SharedModel) -> None:
        self._model = model
        self._watches_loads = True
        self._loaded: tuple[FlatTree[Any], TreeBytes] | None = None
        self._found: tuple[TreeBytes, Any] | None = None  # see `holder_of`
        self._checksums: tuple[TreeBytes, dict[int, Checksum]] | None = None  # of the last load, by leaf

    @property
    def numel(self) -> int:
        """The entries that the comparisons read."""
        return 0 if self._loaded is None else self._loaded[0].layout.numel

    def note_load(self, form: FlatTree[Any], content: TreeBytes, *, has_devices: bool) -> None:
        if has_devices and not (self._has_checksums(content) and self.holder_of(content) is not None):
            self._checksums = None
            with suppress(UserError):  # as in `_changed`
                self._checksums = content, _device_checksums(FlatTree.form_of(self._model.shared())[0])
        self._found = None
        if self._watches_loads:
            self._loaded = form, content

    def forget_load(self) -> None:
        """Record that the model is meant to differ from what was loaded last."""
        self._loaded = None
        self._checksums = None

    def _has_checksums(self, content: TreeBytes) -> bool:
        return self._checksums is not None and self._checksums[0] is content

    def look_for(self, form: FlatTree[Any], content: TreeBytes) -> None:
        """Let `holder_of` know whether the devices still have these numbers. That costs less than to load them."""
        if self._has_checksums(content) and self.holder_of(content) is None:
            self._changed(form, content)

    def holder_of(self, content: TreeBytes) -> Any:
        """The model's tree if `edit` has just found these very numbers in it; otherwise None."""
        return self._found[1] if self._found is not None and self._found[0] is content else None

    def forget_finding(self) -> None:
        """Call it before the script runs again."""
        self._found = None

    def edit(self) -> ModelEdit | None:
        """The change since the last load, apart from running statistics."""
        loaded = self._loaded
        self._loaded = None
        if loaded is None or not (changed := self._changed(*loaded)):
            return None
        edit = edit_among(changed, loaded[0].layout, self._model.module, self._model.shared)
        if edit is not None and edit.is_weight:
            self._watches_loads = False  # the loop ends now, unless the site accepts such changes
        return edit

    def difference(self, form: FlatTree[Any], content: TreeBytes) -> str:
        """The name of the first shared tensor that lacks these numbers; empty if there is none."""
        return next(iter(self._changed(form, content)), "")

    def _changed(self, form: FlatTree[Any], content: TreeBytes) -> list[str]:
        try:
            tree = self._model.shared()
            if "jax" in sys.modules and any(map(_is_donated, walk(tree)[0])):
                return [WHOLE_MODEL]
            leaves, present = FlatTree.form_of(tree)
        except UserError:  # the next mean says what is wrong with it
            return []
        if present.layout.leaves != form.layout.leaves:
            return [WHOLE_MODEL]
        loaded = (entries for _, entries in form.layout.views(content))
        before = self._checksums[1] if self._checksums is not None and self._has_checksums(content) else {}
        now = _device_checksums(leaves) if before else {}
        changed = set()
        for at, (leaf, entries) in enumerate(zip(leaves, loaded, strict=True)):
            is_same = before[at] == now[at] if at in before and at in now else _has_bytes(leaf, entries)
            if not is_same:
                changed.add(at)
        if not changed:
            self._found = content, tree
            return []
        lasts = {memory_of(leaf): at for at, (_, leaf) in enumerate(walk(tree)[0])}  # a tied tensor has its last load
        return [leaves[at].spec.name for at in lasts.values() if at in changed]


def _device_checksums(leaves: list[TreeLeaf]) -> dict[int, Checksum]:
    from p2pfl.modules.checksums import checksums_of  # noqa: PLC0415 - needs torch
    from p2pfl.modules.mover import is_ordinary  # noqa: PLC0415 - needs torch

    tensors = {at: leaf.on_device.detach() for at, leaf in enumerate(leaves) if leaf.on_device is not None}
    return checksums_of({at: each for at, each in tensors.items() if is_ordinary(each)}, is_ordered=True)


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
