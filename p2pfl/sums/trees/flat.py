"""Copies a caller's tree into one flat array of bytes, and makes a tree of the same kind from such bytes.

torch and JAX are never imported here. A tree can have their arrays only if its owner has loaded them.
"""

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pfl.errors import ConfigError, InvalidTree
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.torch_metrics import is_metric
from p2pfl.sums.trees.walk import Rebuild, walk
from p2pfl.sums.vectors import Vector
from p2pfl.wire.arrays import UnfitArrayError, bytes_of, can_hold, is_sharded, is_torch, spec_of, tensor_over, to_torch
from p2pfl.wire.memory import LARGE_BYTES, allocate
from p2pfl.wire.tensor import TensorSpec

if TYPE_CHECKING:
    from p2pfl.modules.shards import TensorPart

__all__ = ["FlatTree", "TreeLeaf", "read_leaves", "write_leaves"]

_SHARING_BYTES = 1 << 16  # of the shortest leaf of a result that shares a block
_ALIGNED = 64  # bytes, as torch aligns its tensors


class TreeLeaf(NamedTuple):
    """A tensor, an array or a number. Of a sharded tensor, it is the part that this process has."""

    spec: TensorSpec
    raw: Callable[[], Vector]
    """Gives its bytes."""
    like: Callable[[Vector], Any]
    """Makes a leaf of the same kind from bytes, which it may keep. It holds no reference to the first one.

    A leaf `on_device` is made empty, so that `write_leaves` can fill all of them together.
    """
    shard: TensorPart | None = None
    on_device: Any = None
    """The torch tensor, if it is not in host memory."""

    @property
    def whole_spec(self) -> TensorSpec:
        return self.spec if self.shard is None else TensorSpec(self.spec.name, self.spec.dtype, self.shard.shape)


@dataclass(frozen=True, slots=True)
class FlatTree[TreeT]:
    """A copy of a tree's numbers, which later changes of the tree do not touch."""

    layout: TreeLayout
    content: Vector
    _likes: Sequence[Callable[[Vector], Any]]
    _rebuild: Rebuild
    lent: tuple[Vector, ...] = ()
    """In place of `content`, the bytes of the tree's own leaves; see `borrowed`."""
    _on_devices: frozenset[int] = frozenset()  # the numbers of the leaves that `_likes` leave empty

    @classmethod
    def of(cls, tree: TreeT) -> FlatTree[TreeT]:
        """Raises InvalidTree for a part that is no tensor, array, number, dict, list, tuple or None."""
        leaves, form = cls._whole_form(tree)
        return form._with_copies(leaves)

    @classmethod
    def borrowed(cls, tree: TreeT) -> FlatTree[TreeT]:
        """`of`, for a tree that does not change while it is read. A large one in host memory is not copied."""
        leaves, form = cls._whole_form(tree)
        if form.layout.nbytes < LARGE_BYTES or form._on_devices:
            return form._with_copies(leaves)
        return replace(form, lent=tuple(leaf.raw() for leaf in leaves))

    @classmethod
    def _whole_form(cls, tree: TreeT) -> tuple[list[TreeLeaf], FlatTree[TreeT]]:
        leaves, form = cls.form_of(tree)
        for leaf in leaves:
            if leaf.shard is not None and not leaf.shard.is_whole:
                raise InvalidTree(leaf.shard.refusal)
        return leaves, form

    def _with_copies(self, leaves: list[TreeLeaf]) -> FlatTree[TreeT]:
        content = self.layout.blank()
        read_leaves(zip(leaves, (entries for _, entries in self.layout.views(content)), strict=True))
        return replace(self, content=content)

    @classmethod
    def form_of(cls, tree: TreeT) -> tuple[list[TreeLeaf], FlatTree[TreeT]]:
        """The leaves of a tree, and its flat tree without content. Raises InvalidTree."""
        named, rebuild = walk(tree)
        try:
            leaves = [_leaf(value, name) for name, value in named]
        except UnfitArrayError as error:
            raise InvalidTree(str(error)) from None
        if not leaves:
            raise InvalidTree("the pytree has no tensor, array or number; pass at least one")
        layout = TreeLayout.of(tuple(leaf.spec for leaf in leaves))
        on_devices = frozenset(number for number, leaf in enumerate(leaves) if leaf.on_device is not None)
        return leaves, cls(layout, np.empty(0, np.uint8), [leaf.like for leaf in leaves], rebuild, (), on_devices)

    @staticmethod
    def of_bytes(layout: TreeLayout, content: Vector) -> FlatTree[None]:
        """A tree that is known only by its numbers, and is rebuilt as None."""
        return FlatTree(layout, content, [lambda _: 0] * len(layout.leaves), lambda _: None)

    def without_content(self) -> FlatTree[TreeT]:
        """Only what `rebuilt` needs."""
        return replace(self, content=np.empty(0, np.uint8), lent=())

    def with_fractions(self, fractions: Sequence[tuple[int, float]]) -> FlatTree[TreeT]:
        """The form that gives these floats in place of the integers in some leaves."""
        likes = list(self._likes)
        for number, value in fractions:
            likes[number] = partial(_fraction, likes[number], value)
        return replace(self, _likes=likes, _on_devices=self._on_devices - dict(fractions).keys())

    def rebuilt(self, content: TreeBytes) -> TreeT:
        """A new tree with these numbers, and with the containers, types and devices of the first one."""
        return self.assembled(self.separated(content))

    def separated(self, content: TreeBytes) -> list[Vector]:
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
        values = [like(raw) for like, raw in zip(self._likes, leaves, strict=True)]
        write_leaves([(values[at], self.layout.leaves[at], leaves[at]) for at in sorted(self._on_devices)])
        tree: TreeT = self._rebuild(values)
        return tree

    def rebuilt_in(self, target: Any, content: TreeBytes) -> TreeT:
        """As `rebuilt`, but with the tensors and arrays of `target`, which get the numbers and so save room."""
        olds: defaultdict[str, deque[Any]] = defaultdict(deque)  # keys with dots can give two leaves one name
        for name, leaf in walk(target)[0]:
            olds[name].append(leaf)
        values = []
        writes = []
        for number, (like, (spec, entries)) in enumerate(zip(self._likes, self.layout.views(content), strict=True)):
            old = olds[spec.name].popleft() if olds[spec.name] else None
            if is_torch(old) and _leaf(old, spec.name).spec == spec:
                writes.append((old, spec, entries))
            elif number in self._on_devices:
                old = like(entries)
                writes.append((old, spec, entries))
            elif isinstance(old, np.ndarray) and can_hold(old, new := like(entries.view(np.uint8))):
                old[...] = new
            else:
                old = like(entries.view(np.uint8).copy())
            values.append(old)
        write_leaves(writes)
        tree: TreeT = self._rebuild(values)
        return tree


def read_leaves(places: Iterable[tuple[TreeLeaf, Vector]]) -> None:
    """Copy each leaf into its stored entries."""
    pairs = []
    for leaf, entries in places:
        raw = entries.view(np.uint8)
        if leaf.on_device is None:
            raw[:] = leaf.raw()
        elif raw.size:  # `to_torch` would refuse blank memory as that of truth values
            pairs.append((tensor_over(raw).view(leaf.on_device.dtype).view(leaf.spec.shape), leaf.on_device.detach()))
    if pairs:
        from p2pfl.modules.mover import copy_all  # noqa: PLC0415 - needs torch, which the tensors' owner has loaded

        copy_all(pairs)


def write_leaves(writes: Sequence[tuple[Any, TensorSpec, Vector]]) -> None:
    """Copy stored entries into torch tensors, or into the parts of them that this process has."""
    if writes:
        from p2pfl.modules.shards import write_parts  # noqa: PLC0415 - as in read_leaves

        write_parts((tensor, to_torch(spec, entries.view(np.uint8).data)) for tensor, spec, entries in writes)


def _fraction(like: Callable[[Vector], Any], value: float, raw: Vector) -> Any:
    """Arithmetic keeps the library and the device of the integer, and chooses the type of float that is usual there."""
    return like(raw) * 0 + value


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


def _leaf(value: Any, name: str) -> TreeLeaf:
    jax = sys.modules.get("jax")
    if is_sharded(value):
        return _sharded_leaf(value, name)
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
    if is_metric(value):
        raise InvalidTree(f"{name} is a metric, whose states must be added; pass it to group.sum")
    raise InvalidTree(f"{name} is a {type(value).__name__}; leave it out, or pass a tensor, an array or a number")


def _numpy_leaf(array: Vector, name: str, finish: Callable[[Vector], Any]) -> TreeLeaf:
    dtype = array.dtype
    native = dtype.newbyteorder("=")
    shape = array.shape
    return TreeLeaf(
        spec_of(name, array),
        lambda: bytes_of(array),
        lambda raw: finish(raw.view(native).astype(dtype, copy=False).reshape(shape)),
    )


def _torch_leaf(tensor: Any, name: str) -> TreeLeaf:
    spec = spec_of(name, tensor)
    if tensor.is_cpu:
        return TreeLeaf(spec, lambda: bytes_of(tensor), lambda raw: to_torch(spec, raw.data))
    empty = partial(sys.modules["torch"].empty, spec.shape, dtype=tensor.dtype, device=tensor.device)
    return TreeLeaf(spec, lambda: bytes_of(tensor), lambda _: empty(), None, tensor)


def _sharded_leaf(tensor: Any, name: str) -> TreeLeaf:
    from p2pfl.modules.shards import TensorPart, sharding_of  # noqa: PLC0415 - as in read_leaves

    try:
        shard = TensorPart.of(name, tensor)
    except ConfigError as error:
        raise InvalidTree(str(error)) from None
    spec, raw, like, _, on_device = _torch_leaf(shard.part, name)
    sharded = sharding_of(tensor)
    return TreeLeaf(spec, raw, lambda entries: sharded(like(entries)), shard, on_device)
