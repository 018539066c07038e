"""Takes the leaves out of a caller's dicts, lists and tuples, and puts other leaves into containers like them."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any

__all__ = ["Rebuild", "walk"]

_ROOT = "the value"  # the name of a tree that is a single leaf

Rebuild = Callable[[Sequence[Any]], Any]
"""Makes a tree, or a part of it, from all leaves. It holds no reference to the first ones."""


def walk(tree: Any) -> tuple[list[tuple[str, Any]], Rebuild]:
    """The leaves with their names, in an order that does not depend on the order of the dicts."""
    leaves: list[tuple[str, Any]] = []
    return leaves, _walk(tree, "", leaves)


def _walk(part: Any, path: str, leaves: list[tuple[str, Any]]) -> Rebuild:
    """Append the leaves of a part of a tree."""
    if part is None:
        return lambda _: None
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
