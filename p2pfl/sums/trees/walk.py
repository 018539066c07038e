"""Takes the leaves out of a caller's pytree, and puts other leaves into containers like its own."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any

__all__ = ["Rebuild", "is_jax_key", "jax_node", "walk"]

_ROOT = "the value"  # the name of a tree that is a single leaf

Rebuild = Callable[[Sequence[Any]], Any]
"""Makes a tree, or a part of it, from all leaves. It holds no reference to the first ones."""


def walk(tree: Any) -> tuple[list[tuple[str, Any]], Rebuild]:
    """The leaves with their names, in an order that does not depend on the order of the dicts."""
    leaves: list[tuple[str, Any]] = []
    return leaves, _walk(tree, "", leaves)


def _walk(part: Any, path: str, leaves: list[tuple[str, Any]]) -> Rebuild:
    """Append the leaves of a part of a tree."""
    if part is None or is_jax_key(part):  # a mean of keys makes no sense, so each member keeps its own
        return lambda _: part
    if (node := jax_node(part)) is not None:
        return _walk_node(*node, path, leaves)
    if isinstance(part, Mapping):
        return _walk_mapping(part, path, leaves)
    if isinstance(part, list | tuple):
        children = [_walk(child, f"{path}[{place}]", leaves) for place, child in enumerate(part)]
        make: Callable[[Iterator[Any]], Any] = getattr(type(part), "_make", type(part))  # a named tuple has its own
        return lambda values: make(child(values) for child in children)
    number = len(leaves)
    leaves.append((path or _ROOT, part))
    return lambda values: values[number]


def _walk_mapping(part: Mapping[Any, Any], path: str, leaves: list[tuple[str, Any]]) -> Rebuild:
    children = {key: _walk(part[key], f"{path}.{key}" if path else str(key), leaves) for key in sorted(part, key=str)}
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


def _walk_node(named: list[tuple[str, Any]], make: Rebuild, path: str, leaves: list[tuple[str, Any]]) -> Rebuild:
    children: dict[int, Rebuild] = {}
    settings: dict[int, Any] = {}  # such as an activation function, which is a leaf in Equinox
    for place, (name, child) in sorted(enumerate(named), key=lambda each: each[1][0]):
        if isinstance(child, str) or (callable(child) and jax_node(child) is None):
            settings[place] = child
        else:
            children[place] = _walk(child, f"{path}.{name}" if path else name, leaves)
    places = range(len(named))
    return lambda values: make([settings[at] if at in settings else children[at](values) for at in places])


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
        return None  # its own keys are better names, and stored runs have them
    return [(_name_of(key), child) for (key,), child in found], structure.unflatten


def _name_of(key: object) -> str:
    return str(next((getattr(key, field) for field in ("key", "name", "idx") if hasattr(key, field)), key))
