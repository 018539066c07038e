"""Notices that a training draws from the default random generators, as shuffling and dropout do."""

from __future__ import annotations

from typing import Any

from p2pfl.modules.stateful import access_to, default_generators
from p2pfl.wire.arrays import is_array

__all__ = ["DrawWatch"]


class DrawWatch:
    """A script without other local state is saved only once it has drawn, since a save costs disk writes."""

    def __init__(self, *, has_drawn: bool) -> None:
        self.has_drawn = has_drawn
        self._first = _states()

    def look(self) -> None:
        """Call it after a training."""
        self.has_drawn = self.has_drawn or _states() != self._first


def _states() -> dict[str, Any]:
    accesses = {name: access_to(each) for name, each in default_generators().items()}
    return {name: _comparable(access.read()) for name, access in accesses.items() if access is not None}


def _comparable(state: Any) -> Any:
    """Numpy's state is a tuple with an array, and torch's a tensor."""
    if is_array(state):
        return state.tolist()
    if isinstance(state, dict):  # numpy with another bit generator
        return {key: _comparable(each) for key, each in state.items()}
    return tuple(map(_comparable, state)) if isinstance(state, tuple) and any(map(is_array, state)) else state
