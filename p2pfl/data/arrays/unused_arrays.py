"""Finds the arrays of an .npz file or a dict that become no part of the data set."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from p2pfl.data.arrays.arrays import with_usual_names
from p2pfl.data.graphs.edges import given_names
from p2pfl.data.specs import DataSpec
from p2pfl.data.unused import not_used
from p2pfl.text import joined

__all__ = ["unused_notes"]

_OF_ROWS = ("x", "y", "x_test", "y_test", "groups")
_OF_NODES = (*_OF_ROWS, "edges", "train_mask", "test_mask", "common_ids")
_OF_LINKS = ("x", "edges", "edge_type", "num_nodes")


def unused_notes(given: Mapping[str, Any], spec: DataSpec, besides: Collection[str] = ()) -> tuple[str, ...]:
    """Notes on the arrays that are not read, and on those that are read although `data.drop` lists them.

    `besides`: further names that the caller reads.
    """
    read = _read_names(given, spec)
    arrays = [name for name, value in given.items() if hasattr(value, "__array__") or isinstance(value, list)]
    left = [name for name in arrays if name not in (*read, *besides, *spec.drop)]
    notes = not_used("array", left, f"only {joined(read, len(read))} are read; data.drop hides this note")
    if kept := [name for name in read if name in spec.drop]:
        notes += (f"data.drop does not remove {joined(kept)} from an .npz file (save it without that)",)
    return notes


def _read_names(given: Mapping[str, Any], spec: DataSpec) -> list[str]:
    """The user's names of the arrays that make the data set."""
    names: Mapping[str, Any] = {name: name for name in given}
    own_names = with_usual_names(Path(spec.source), names)
    roles: tuple[str, ...] = _OF_ROWS
    if spec.task == "links":
        roles = _OF_LINKS
    elif "edges" in own_names:
        roles = _OF_NODES
    read = [str(own_names[role]) for role in roles if role in own_names]
    return [*dict.fromkeys([*read, *given_names(own_names, spec)])]
