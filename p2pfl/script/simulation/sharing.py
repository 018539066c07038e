"""Finds tensors that several simulated members train, as when a function closes over one model."""

import sys
import weakref
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.script.backend.models import memory_of
from p2pfl.sums.vectors import vector_hash
from p2pfl.wire.arrays import bytes_of, is_torch

__all__ = ["TensorOwners"]


@dataclass(slots=True)
class _Claim:
    """One start of a script uses this memory."""

    owner: object
    memory: Callable[[], object]
    """Gives None once the memory is freed. Another tensor may then have its address."""
    digest: str = ""


class TensorOwners:
    """Knows them for all runs of a simulation, since a baseline must not leave its training in a shared model."""

    def __init__(self) -> None:
        self._claims: dict[Hashable, _Claim] = {}

    def claim(self, owner: object, named: Iterable[tuple[str, Any]]) -> None:
        """Note objects that a script changes. Raises ConfigError if another script has one of them."""
        for name, value in named:
            if self._rival(owner, value) is not None:
                raise _shared(name)

    def claim_if_changing(self, owner: object, named: Iterable[tuple[str, Any]]) -> None:
        """`claim` for the tree of a call. Members may all pass one constant, so only a change shows the mistake."""
        for name, value in named:
            if _is_tensor(value) and (rival := self._rival(owner, value)) is not None:
                digest = vector_hash(bytes_of(value))
                if rival.digest not in ("", digest):
                    raise _shared(name)
                rival.digest = digest

    def _rival(self, owner: object, value: Any) -> _Claim | None:
        if isinstance(value, getattr(sys.modules.get("jax"), "Array", ())):
            return None  # it cannot change
        if not (_is_tensor(value) or isinstance(value, dict | list) or hasattr(value, "__weakref__")):
            return None  # a number, or another value that cannot change
        key = memory_of(value)
        claim = self._claims.get(key)
        if claim is None or claim.memory() is None:
            self._claims[key] = claim = _Claim(owner, _reference_to(value))
        return None if claim.owner is owner else claim


def _is_tensor(value: object) -> bool:
    return isinstance(value, np.ndarray) or is_torch(value)


def _reference_to(value: Any) -> Callable[[], object]:
    """A state dict makes new tensors each time, and a view new arrays. So this refers to the memory behind them."""
    if isinstance(value, dict | list):
        return lambda: value
    while isinstance(value, np.ndarray) and isinstance(value.base, np.ndarray):
        value = value.base
    if isinstance(value, np.ndarray) and is_torch(value.base):
        value = value.base
    return weakref.ref(value.untyped_storage() if is_torch(value) and value.numel() and not value.is_sparse else value)


def _shared(name: str) -> ConfigError:
    return ConfigError(
        f"{name} is one object for several simulated sites, so each would change the others'; make it within the "
        "script or the function, or run the script with `p2pfl launch`"
    )
