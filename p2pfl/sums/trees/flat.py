"""Copies a caller's tree into one flat array of bytes, and makes a tree of the same kind from such bytes.

torch and JAX are never imported here. A tree can have their arrays only if its owner has loaded them.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np

from p2pfl.errors import InvalidTree
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector
from p2pfl.wire.arrays import UnfitArrayError, bytes_of, is_torch, spec_of, to_torch
from p2pfl.wire.memory import LARGE_BYTES, allocate
from p2pfl.wire.tensor import TensorSpec

__all__ = ["FlatTree"]

TreeT = TypeVar("TreeT")
_ROOT = "the value"  # the name of a tree that is a single leaf
_SHARING_BYTES = 1 << 16  # of the shortest leaf of a result that shares a block
_ALIGNED = 64  # bytes, as torch aligns its tensors

_Rebuild = Callable[[list[Vector]], Any]
"""Makes a part of a tree from the bytes of all leaves."""


class _Leaf(NamedTuple):
    spec: TensorSpec
    raw: Callable[[], Vector]
    """Gives its bytes."""
    like: Callable[[Vector], Any]
    """Makes a leaf of the same kind from bytes, which it may keep. It holds no reference to the first one."""


@dataclass(frozen=True, slots=True)
class FlatTree(Generic[TreeT]):
    """A copy of a tree's numbers, which later changes of the tree do not touch."""

    layout: TreeLayout
    content: Vector
    _rebuild: _Rebuild

    @classmethod
    def of(cls, tree: TreeT) -> FlatTree[TreeT]:
        """Raises InvalidTree for a part that is no tensor, array, number, dict, list, tuple or None."""
        leaves: list[_Leaf] = []
        try:
            rebuild = _walk(tree, "", leaves)
        except UnfitArrayError as error:
            raise InvalidTree(str(error)) from None
        if not leaves:
            raise InvalidTree("the tree has no tensor, array or number; pass at least one")
        layout = TreeLayout(tuple(leaf.spec for leaf in leaves))
        content = layout.blank()
        for leaf, (_, entries) in zip(leaves, layout.views(content), strict=True):
            entries.view(np.uint8)[:] = leaf.raw()
        return cls(layout, content, rebuild)

    def without_content(self) -> FlatTree[TreeT]:
        """Only what `rebuilt` needs."""
        return replace(self, content=np.empty(0, np.uint8))

    def rebuilt(self, content: Vector) -> TreeT:
        """A new tree with these numbers, and with the containers, types and devices of the first one."""
        return self.assembled(self.separated(content))

    def separated(self, content: Vector) -> list[Vector]:
        """The first half of `rebuilt`, which any thread may do: a copy of each leaf's bytes.

        Neighbours share a block of a few megabytes, since malloc would keep their freed memory for each thread. So a
        leaf that the program keeps does not keep the whole tree alive, and a short one keeps nothing else.
        """
        leaves = [entries.view(np.uint8) for _, entries in self.layout.views(content)]
        copies = {number: leaf.copy() for number, leaf in enumerate(leaves) if len(leaf) < _SHARING_BYTES}
        for block in _blocks({number: len(leaf) for number, leaf in enumerate(leaves) if number not in copies}):
            free = allocate(sum(block.values()), is_brief=True)
            for number, size in block.items():
                copies[number] = np.frombuffer(free, np.uint8, len(leaves[number]))
                copies[number][:] = leaves[number]
                free = free[size:]
        return [copies[number] for number in range(len(leaves))]

    def assembled(self, leaves: list[Vector]) -> TreeT:
        """The second half. It is for the caller's thread, since torch and JAX have settings for each thread."""
        tree: TreeT = self._rebuild(leaves)
        return tree


def _blocks(sizes: dict[int, int]) -> list[dict[int, int]]:
    """Deal leaves to blocks that are large enough for `allocate`, and round their sizes up to keep them aligned."""
    blocks: list[dict[int, int]] = []
    filled = 0
    left = sum(sizes.values())
    for number, size in sizes.items():
        if not blocks or min(filled, left) >= LARGE_BYTES:
            blocks.append({})
            filled = 0
        blocks[-1][number] = size + -size % _ALIGNED
        filled += size
        left -= size
    return blocks


def _walk(part: Any, path: str, leaves: list[_Leaf]) -> _Rebuild:
    """Append the leaves of a part of a tree."""
    if part is None:
        return lambda _: None
    if isinstance(part, Mapping):
        return _walk_mapping(part, path, leaves)
    if isinstance(part, list | tuple):
        children = [_walk(child, f"{path}[{place}]", leaves) for place, child in enumerate(part)]
        make: Callable[[Iterator[Any]], Any] = getattr(type(part), "_make", type(part))  # a named tuple has its own
        return lambda entries: make(child(entries) for child in children)
    number = len(leaves)
    leaves.append(_leaf(part, path or _ROOT))
    like = leaves[number].like
    return lambda entries: like(entries[number])


def _walk_mapping(part: Mapping[Any, Any], path: str, leaves: list[_Leaf]) -> _Rebuild:
    children = {key: _walk(part[key], f"{path}.{key}" if path else str(key), leaves) for key in sorted(part, key=str)}
    keys = list(part)
    kind: Any = type(part)
    empty = None
    if isinstance(part, dict):
        empty = copy.copy(part)  # keeps attributes, such as the versions of modules in a state_dict
        empty.clear()

    def rebuild(entries: list[Vector]) -> Any:
        items = {key: children[key](entries) for key in keys}
        if empty is None:
            return kind(items)
        filled: MutableMapping[Any, Any] = copy.copy(empty)
        filled.update(items)
        return filled

    return rebuild


def _leaf(value: Any, name: str) -> _Leaf:
    jax = sys.modules.get("jax")
    if is_torch(value):
        return _torch_leaf(value, name)
    if jax is not None and isinstance(value, jax.Array):
        sharding = value.sharding
        return _numpy_leaf(np.asarray(value), name, lambda array: jax.device_put(array, sharding))
    if isinstance(value, np.ndarray):
        return _numpy_leaf(value, name, lambda array: array)
    if isinstance(value, np.generic):
        return _numpy_leaf(np.asarray(value), name, lambda array: array[()])
    if isinstance(value, int | float):
        return _numpy_leaf(np.asarray(value), name, lambda array: array.item())
    raise InvalidTree(f"{name} is a {type(value).__name__}; leave it out, or pass a tensor, an array or a number")


def _numpy_leaf(array: Vector, name: str, finish: Callable[[Vector], Any]) -> _Leaf:
    dtype = array.dtype
    native = dtype.newbyteorder("=")
    shape = array.shape
    return _Leaf(
        spec_of(name, array),
        lambda: bytes_of(array),
        lambda raw: finish(raw.view(native).astype(dtype, copy=False).reshape(shape)),
    )


def _torch_leaf(tensor: Any, name: str) -> _Leaf:
    spec = spec_of(name, tensor)
    device = tensor.device
    return _Leaf(spec, lambda: bytes_of(tensor), lambda raw: to_torch(spec, raw.data).to(device))
