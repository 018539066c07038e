"""Notices that a training draws from its random generators, as shuffling and dropout do."""

from collections.abc import Callable
from typing import Any, cast

from p2pfl.modules.stateful import access_to
from p2pfl.wire.arrays import is_array

__all__ = ["DrawWatch"]


class DrawWatch:
    """A script without other local state is saved only once it has drawn, since a save costs disk writes."""

    def __init__(self, generators: Callable[[], dict[str, object]], *, has_drawn: bool) -> None:
        self.has_drawn = has_drawn
        self._generators = generators
        self._first = _states(generators())

    def look(self) -> None:
        """Call it after a training."""
        self.has_drawn = self.has_drawn or _states(self._generators()) != self._first


def _states(generators: dict[str, object]) -> dict[str, Any]:
    accesses = {name: access_to(each) for name, each in generators.items()}
    return {name: _comparable(access.read()) for name, access in accesses.items() if access is not None}


def _comparable(state: Any) -> Any:
    """Numpy's state is a tuple with an array, torch's a tensor, and Keras's a list of arrays."""
    if is_array(state):
        return cast("Any", state).tolist()
    if isinstance(state, dict):  # numpy with another bit generator
        return {key: _comparable(each) for key, each in state.items()}
    has_arrays = isinstance(state, tuple | list) and any(map(is_array, state))
    return tuple(map(_comparable, state)) if has_arrays else state
