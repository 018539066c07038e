"""Takes the leaves out of a caller's pytree, and puts other leaves into containers like its own."""

import copy
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.errors import InvalidTree, UserError

__all__ = ["Rebuild", "TreeNode", "check_depth", "is_jax_key", "jax_node", "walk"]

_ROOT = "the value"  # the name of a tree that is a single leaf
_DEEPEST = 100  # levels; a walk takes three frames for each, and Python's stack has 1,000

Rebuild = Callable[[Sequence[Any]], Any]
"""Makes a tree, or a part of it, from all leaves. It holds no reference to the first ones."""


@dataclass(frozen=True, slots=True)
class TreeNode:
    """Stands in a tree for an object that is no container. A rebuilt tree has what `make` gives for the children."""

    children: list[tuple[str, Any]]
    make: Rebuild


def walk(tree: Any) -> tuple[list[tuple[str, Any]], Rebuild]:
    """The leaves with their names, in an order that does not depend on the order of the dicts."""
    check_depth(tree, "the pytree")
    leaves: list[tuple[str, Any]] = []
    return leaves, _walk(tree, "", leaves, in_node=False)


def check_depth(tree: Any, name: str, error: type[UserError] = InvalidTree, depth: int = 0) -> None:
    """Raise `error` for containers that no walk would get through. `depth`: the levels above this tree."""
    if depth > _DEEPEST:
        raise error(f"{name} contains itself, or has over {_DEEPEST} levels; take that reference out, or flatten it")
    if isinstance(tree, Mapping | list | tuple):
        for child in tree.values() if isinstance(tree, Mapping) else tree:
            check_depth(child, name, error, depth + 1)


def _walk(part: Any, path: str, leaves: list[tuple[str, Any]], *, in_node: bool) -> Rebuild:
    """Append the leaves of a part of a tree. `in_node`: whether it lies within a node of JAX that is no mapping."""
    if part is None or is_jax_key(part):  # a mean of keys makes no sense, so each member keeps its own
        return lambda _: part
    if isinstance(part, TreeNode):
        return _walk_node(part.children, part.make, path, leaves, in_node=in_node)
    if (node := jax_node(part)) is not None:
        return _walk_node(*node, path, leaves, in_node=in_node or not isinstance(part, Mapping))
    if isinstance(part, Mapping):
        return _walk_mapping(part, path, leaves, in_node=in_node)
    if isinstance(part, list | tuple):
        children = [_walk(child, f"{path}[{place}]", leaves, in_node=in_node) for place, child in enumerate(part)]
        make: Callable[[Iterator[Any]], Any] = getattr(type(part), "_make", type(part))  # a named tuple has its own
        return lambda values: make(child(values) for child in children)
    if in_node and (callable(part) or isinstance(part, str)):  # such as an activation, which is a leaf in Equinox
        return lambda _: part
    number = len(leaves)
    if in_node and (kind := type(part)) in (int, float):  # `jit` makes it an array, as the step of Flax's TrainState
        leaves.append((path, sys.modules["jax"].dtypes.canonicalize_dtype(kind).type(part)))
        return lambda values: kind(values[number])
    leaves.append((path or _ROOT, part))
    return lambda values: values[number]


def _walk_mapping(part: Mapping[Any, Any], path: str, leaves: list[tuple[str, Any]], *, in_node: bool) -> Rebuild:
    children = {key: _walk(part[key], _below(path, key), leaves, in_node=in_node) for key in sorted(part, key=str)}
    keys = list(part)
    kind: Any = type(part)
    empty = None
    if isinstance(part, dict):
        empty = copy.copy(part)  # keeps attributes, such as the versions of modules in a state_dict
        empty.clear()

    def rebuild(values: Sequence[Any]) -> Any:
        items = {key: children[key](values) for key in keys}
        if empty is None:
            return kind(items)
        filled: MutableMapping[Any, Any] = copy.copy(empty)
        filled.update(items)
        return filled

    return rebuild


def _walk_node(
    named: list[tuple[str, Any]], make: Rebuild, path: str, leaves: list[tuple[str, Any]], *, in_node: bool
) -> Rebuild:
    ordered = sorted(enumerate(named), key=lambda each: each[1][0])
    children = {at: _walk(child, _below(path, name), leaves, in_node=in_node) for at, (name, child) in ordered}
    return lambda values: make([children[at](values) for at in range(len(children))])


def _below(path: str, key: object) -> str:
    return f"{path}.{key}" if path else str(key)


def is_jax_key(value: Any) -> bool:
    """Whether this is a random key from `jax.random.key`."""
    jax = sys.modules.get("jax")
    return jax is not None and isinstance(value, jax.Array) and jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key)


def jax_node(value: Any) -> tuple[list[tuple[str, Any]], Rebuild] | None:
    """For an object whose class is registered with JAX: its named children, and a function that makes one of others."""
    jax = sys.modules.get("jax")
    if jax is None or value is None or isinstance(value, dict | list | tuple) or jax.tree_util.all_leaves([value]):
        return None
    found, structure = jax.tree_util.tree_flatten_with_path(value, is_leaf=lambda each: each is not value)
    if isinstance(value, Mapping) and not all(isinstance(key, jax.tree_util.DictKey) for (key,), _ in found):
        return None  # its own keys are better names
    return [(_name_of(key), child) for (key,), child in found], structure.unflatten


def _name_of(key: object) -> str:
    return str(next((getattr(key, field) for field in ("key", "name", "idx") if hasattr(key, field)), key))
