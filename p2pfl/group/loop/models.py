"""A user's model in a loop of rounds: a torch module, or a tree.

Loading this module loads neither torch nor JAX. A model can have their types only if its owner has loaded them.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from p2pfl.errors import InvalidTree
from p2pfl.modules.load_watch import LoadWatch
from p2pfl.modules.meanings import meanings_of
from p2pfl.sums.trees.flat import FlatTree, write_leaf
from p2pfl.sums.trees.layout import TreeLayout, named_statistics
from p2pfl.sums.trees.walk import walk
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.wire.arrays import bytes_of

if TYPE_CHECKING:
    from p2pfl.modules.kinds import StateKind

__all__ = ["SharedModel", "frozen_digest", "shared_model"]


class SharedModel(Protocol):
    """Reads and writes the part of a model that the members have in common."""

    state: Any
    """The model as its user sees it."""
    is_former: bool
    """See `LoopTerms.is_former`. Set it before the model is read."""
    watch: LoadWatch

    def tree(self) -> Any:
        """The common part, as it is now."""

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        """The numbers of the leaves that are not trained by gradients."""

    def frozen(self) -> dict[str, Any]:
        """The parameters that stay at home, sorted by their names."""

    def meanings(self) -> dict[str, str]:
        """See `meanings_of`."""

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        """Give the model these numbers. `form`: that of `tree`."""


def shared_model(model: object) -> SharedModel:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(model, torch.nn.Module):
        return _Module(model)
    return _Tree(model)


def frozen_digest(tensors: Iterable[tuple[str, Any]]) -> str:
    """A hash of whole tensors, in the order of `SharedModel.frozen`. Raises ConfigError for a part of one."""
    digest = hashlib.blake2b(digest_size=16)
    for name, tensor in tensors:
        from p2pfl.modules.shards import whole_of  # noqa: PLC0415 - needs torch

        raw = bytes_of(whole_of(name, tensor))
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} {vector_hash(raw)}\n".encode())
    return digest.hexdigest()


class _Module:
    """Shares the trainable parameters and the buffers of a `state_dict`. A tied tensor counts once."""

    def __init__(self, module: Any) -> None:
        self.is_former = False
        self.watch = LoadWatch()
        self._module = module

    @property
    def state(self) -> Any:
        return self._module

    @state.setter
    def state(self, module: Any) -> None:
        from p2pfl.modules.names import bare  # noqa: PLC0415 - needs torch

        if not isinstance(module, sys.modules["torch"].nn.Module) or bare(module) is not bare(self._module):
            raise InvalidTree("round.state is a module, which is trained in place; do not assign another one")

    def _tensors(self, *kinds: StateKind) -> dict[str, Any]:
        from p2pfl.modules.kinds import state_tensors  # noqa: PLC0415 - needs torch
        from p2pfl.modules.masters import without_engine  # noqa: PLC0415 - needs torch

        module = self._module if self.is_former else without_engine(self._module)
        found = state_tensors(module, by_type=self.is_former)
        return {name: tensor for name, (tensor, kind) in found.items() if kind in kinds}

    def tree(self) -> dict[str, Any]:
        shared = self._tensors("trained", "buffer")
        if not shared:
            raise InvalidTree("the model has no trainable parameter; call requires_grad_() on those to train")
        return shared

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        buffers = self._tensors("buffer")
        return tuple(number for number, leaf in enumerate(layout.leaves) if leaf.name in buffers)

    def frozen(self) -> dict[str, Any]:
        return dict(sorted(self._tensors("frozen").items()))

    def meanings(self) -> dict[str, str]:
        return meanings_of(self._module)

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        tensors = self._tensors("trained", "buffer", "frozen")  # the script may have frozen one since
        with self.watch.loading({leaf.name: tensors[leaf.name] for leaf in form.layout.leaves}):
            for leaf, entries in form.layout.views(content):
                write_leaf(tensors[leaf.name], leaf, entries)


class _Tree:
    """Shares all leaves. The given tree is loaded in place, unless it has JAX's immutable arrays."""

    def __init__(self, tree: Any) -> None:
        self.state = tree
        self.watch = LoadWatch()
        self.is_former = False
        jax = sys.modules.get("jax")
        is_immutable = jax is not None and any(isinstance(leaf, jax.Array) for leaf in _leaves(tree))
        self._given = None if is_immutable else tree

    def tree(self) -> Any:
        return self.state

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        return named_statistics(layout)

    def frozen(self) -> dict[str, Any]:
        return {}

    def meanings(self) -> dict[str, str]:
        return {}

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        with self.watch.loading(dict(walk(self._given)[0])):
            self.state = _filled(self._given, form.rebuilt_in(self._given, content))


def _leaves(tree: Any) -> Iterator[Any]:
    if isinstance(tree, Mapping | list | tuple):
        for child in tree.values() if isinstance(tree, Mapping) else tree:
            yield from _leaves(child)
    else:
        yield tree


def _filled(target: Any, source: Any) -> Any:
    """`target` with the numbers of `source`. A part that cannot change is replaced."""
    if isinstance(target, MutableMapping):
        for key, child in source.items():
            target[key] = _filled(target.get(key), child)
        return target
    if isinstance(target, list | tuple) and len(target) == len(source):
        children = [_filled(old, new) for old, new in zip(target, source, strict=True)]
        if isinstance(target, tuple):
            return getattr(type(target), "_make", type(target))(children)  # a named tuple has its own
        target[:] = children
        return target
    is_writable = type(target) is type(source) and isinstance(target, np.ndarray) and target.flags.writeable
    if not is_writable or (target.shape, target.dtype) != (source.shape, source.dtype):
        return source
    target[...] = source
    return target
