"""A user's model in a loop of rounds: a torch module, or a tree.

torch and JAX are never imported here. A model can have their types only if its owner has loaded them.
"""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any, Protocol

import numpy as np

from p2pfl.errors import InvalidTree
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.wire.arrays import is_torch, to_torch

__all__ = ["SharedModel", "shared_model"]

_STATISTIC = re.compile(r"(^|\.)(batch_stats\.|running_mean$|running_var$)")  # as Flax and torch name them


class SharedModel(Protocol):
    """Reads and writes the part of a model that the members have in common."""

    state: Any
    """The model as its user sees it."""

    def tree(self) -> Any:
        """The common part, as it is now."""

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        """The numbers of the leaves that are not trained by gradients."""

    def frozen_digest(self) -> str:
        """A hash of the parameters that stay at home."""

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        """Give the model these numbers. `form`: that of `tree`."""


def shared_model(model: object) -> SharedModel:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(model, torch.nn.Module):
        return _Module(model)
    return _Tree(model)


class _Module:
    """Shares the trainable parameters and the buffers of a `state_dict`. A tied tensor counts once."""

    def __init__(self, module: Any) -> None:
        self._module = module
        self._torch = sys.modules["torch"]

    @property
    def state(self) -> Any:
        return self._module

    @state.setter
    def state(self, module: Any) -> None:
        if module is not self._module:
            raise InvalidTree("round.state is a module, which is trained in place; do not assign another one")

    def _tensors(self) -> dict[str, Any]:
        names: dict[int, str] = {}
        entries = self._module.state_dict(keep_vars=True)
        for name, value in entries.items():
            if is_torch(value):
                names.setdefault(id(value), name)
        return {name: entries[name] for name in names.values()}

    def _is_parameter(self, tensor: Any) -> bool:
        return isinstance(tensor, self._torch.nn.Parameter)

    def _is_frozen(self, tensor: Any) -> bool:
        return self._is_parameter(tensor) and not tensor.requires_grad

    def tree(self) -> dict[str, Any]:
        shared = {name: tensor for name, tensor in self._tensors().items() if not self._is_frozen(tensor)}
        if not shared:
            raise InvalidTree("the model has no trainable parameter; call requires_grad_() on those to train")
        return shared

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        tensors = self._tensors()
        return tuple(number for number, leaf in enumerate(layout.leaves) if not self._is_parameter(tensors[leaf.name]))

    def frozen_digest(self) -> str:
        digest = hashlib.blake2b(digest_size=16)
        for name, tensor in sorted(self._tensors().items()):
            if self._is_frozen(tensor):
                raw = tensor.detach().cpu().contiguous().reshape(-1).view(self._torch.uint8).numpy()
                digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} {vector_hash(raw)}\n".encode())
        return digest.hexdigest()

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        tensors = self._tensors()
        with self._torch.no_grad():
            for leaf, entries in form.layout.views(content):
                tensors[leaf.name].copy_(to_torch(leaf, entries.view(np.uint8).data))


class _Tree:
    """Shares all leaves. The given tree is loaded in place, unless it has JAX's immutable arrays."""

    def __init__(self, tree: Any) -> None:
        self.state = tree
        jax = sys.modules.get("jax")
        is_immutable = jax is not None and any(isinstance(leaf, jax.Array) for leaf in _leaves(tree))
        self._given = None if is_immutable else tree

    def tree(self) -> Any:
        return self.state

    def statistics(self, layout: TreeLayout) -> tuple[int, ...]:
        return tuple(number for number, leaf in enumerate(layout.leaves) if _STATISTIC.search(leaf.name))

    def frozen_digest(self) -> str:
        return ""

    def load(self, form: FlatTree[Any], content: Vector) -> None:
        self.state = _filled(self._given, form.rebuilt(content))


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
    if type(target) is type(source) and isinstance(target, np.ndarray):
        is_writable = target.flags.writeable
    else:
        is_writable = is_torch(target) and is_torch(source)
    if not is_writable or (target.shape, target.dtype) != (source.shape, source.dtype):
        return source
    entries = target.detach() if is_torch(target) else target
    entries[...] = source
    return target
