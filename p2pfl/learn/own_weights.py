"""The weights of a model that belongs to the user's own program, as arrays that are read and written in place.

This module does not need torch. `p2pfl.learn.own_module` has the same for torch modules.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import Any, Protocol

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import Floats
from p2pfl.sums.trees.rounding import last_places

__all__ = ["OwnArrays", "OwnWeights", "Shapes", "add_change", "check_shapes"]

Shapes = Mapping[str, tuple[int, ...]]

_FLOAT16_BITS = 11
_MAX_NAMED = 3  # names in one error


class OwnWeights(Protocol):
    """The weights of the user's model. Arrays have the names that the course gives them."""

    def check(self, shapes: Shapes, frozen: str | None) -> None:
        """Raise ConfigError unless the model has exactly these arrays.

        `frozen`: the digest of the course's constant tensors, from `frozen_hash`; None if it is not known.
        """

    def load(self, weights: Mapping[str, Floats]) -> None:
        """Copy these weights into the model."""

    def save(self, weights: Mapping[str, Floats], *, is_masked: bool = False) -> bool:
        """Bring these arrays, which were loaded, up to date with the model. Returns whether it has trained since.

        Of 16-bit weights, only the change is added, so the arrays keep the digits that the model could not hold.
        `is_masked`: whether they go into a masked sum; see `add_change`.
        """


class OwnArrays:
    """Weights in a dict of numpy arrays."""

    def __init__(self, arrays: MutableMapping[str, Any]) -> None:
        """Raises ConfigError for a value that is not an array of floating-point numbers, or that is read-only."""
        for name, array in arrays.items():
            if not isinstance(array, np.ndarray) or not np.issubdtype(array.dtype, np.floating):
                kind = array.dtype if isinstance(array, np.ndarray) else type(array).__name__
                raise ConfigError(f"model[{name!r}] is {kind}; it must be a numpy array of floats")
            if not array.flags.writeable:
                raise ConfigError(f"model[{name!r}] is read-only; give a copy of the array")
        self._arrays = arrays
        self._loaded_as: dict[str, np.dtype[Any]] = {}

    def check(self, shapes: Shapes, frozen: str | None) -> None:
        check_shapes(shapes, {name: array.shape for name, array in self._arrays.items()})

    def load(self, weights: Mapping[str, Floats]) -> None:
        for name, array in weights.items():
            self._arrays[name][...] = array
            self._loaded_as[name] = self._arrays[name].dtype

    def save(self, weights: Mapping[str, Floats], *, is_masked: bool = False) -> bool:
        has_trained = False
        for name, array in weights.items():
            now = np.asarray(self._arrays[name])
            if np.float16 in (self._loaded_as.get(name), now.dtype):
                loaded = array.astype(np.float16).astype(np.float32)
                now = add_change(array, loaded, now.astype(np.float32), _FLOAT16_BITS if is_masked else None)
            has_trained = has_trained or not np.array_equal(now.astype(np.float32, copy=False), array)
            array[...] = now
        return has_trained


def add_change(
    common: Floats,
    loaded: Floats,
    now: Floats,
    bits: int | None,
    *,
    is_trained: bool = True,
    noise: np.random.Generator | None = None,
) -> Floats:
    """The global weights, changed as the site has changed their 16-bit copy from `loaded` to `now`.

    `bits`: the significant bits of that copy, for a masked sum. Its changes are whole multiples of its last place, so
    a weighted total would show each site's. The sum cannot see that in the result, so the noise is added here; see
    sums/trees/rounding.py. `is_trained`: False takes a changed entry as it is, since the finer digits of the common one
    could make a variance negative. `noise`: a secret generator; None makes one.
    """
    change = np.asarray(now - loaded)
    changed = common + change if is_trained else now
    if bits is not None:
        widths = np.minimum(last_places(now, bits), np.abs(change))
        noise = noise or np.random.default_rng()
        changed = changed + widths * (noise.random(now.shape, np.float32) - np.float32(0.5))
    return np.where(change == 0, common, changed)


def check_shapes(course: Shapes, own: Shapes) -> None:
    """Raise ConfigError if the user's model has other arrays than the course's model."""
    for name, shape in course.items():
        if name in own and own[name] != shape:
            raise ConfigError(
                f"the course's model has {name} {shape}, yours has {name} {own[name]}; build both the same way"
            )
    if missing := {name: shape for name, shape in course.items() if name not in own}:
        raise ConfigError(
            f"the course's model has {_shown(missing)}, which your model lacks (it has {_shown(own)}); build both the "
            "same way"
        )
    if extra := {name: shape for name, shape in own.items() if name not in course}:
        raise ConfigError(
            f"your model has {_shown(extra)}, which the course does not train; freeze it or build both the same way"
        )


def _shown(shapes: Shapes) -> str:
    names, more = [f"{name} {shape}" for name, shape in shapes.items()], len(shapes) - _MAX_NAMED
    return ", ".join(names[:_MAX_NAMED]) + (f" and {more} more" if more > 0 else "")
