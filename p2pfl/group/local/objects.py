"""The objects that a script names in `local=`."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from itertools import cycle
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError, require
from p2pfl.group.local.packing import Packer, Unpacker
from p2pfl.journal.state import Pieces, dump
from p2pfl.modules.stateful import access_to, default_generators
from p2pfl.text import joined
from p2pfl.wire.arrays import is_array, is_torch

__all__ = ["LocalObjects"]


class LocalObjects:
    """They are saved together with the default random generators."""

    def __init__(self, objects: Sequence[Any]) -> None:
        """Raises ConfigError."""
        for number, each in enumerate(objects):
            require(
                access_to(each) is not None or isinstance(each, MutableMapping | list) or is_array(each),
                f"local[{number}] is a {type(each).__name__}, which cannot be restored in place; pass an object with "
                "state_dict and load_state_dict, or keep the value in a dict",
            )
        self._objects = objects
        self._kinds = [type(each).__name__ for each in objects]
        self._devices: list[str] = []

    def __bool__(self) -> bool:
        return bool(self._objects)

    def __str__(self) -> str:
        return joined(self._kinds)

    def personal(self) -> list[Any]:
        """The modules, tensors and arrays among them, also within dicts and lists. None of these may be sent."""
        torch = sys.modules.get("torch")
        kinds = (np.ndarray,) if torch is None else (np.ndarray, torch.Tensor, torch.nn.Module)
        of_flax = getattr(sys.modules.get("flax.nnx"), "Module", ())
        return [each for each in _members(self._objects, set()) if isinstance(each, (kinds, of_flax))]

    def _groups(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """The parameter groups of the optimizers among them, each with the name of its class."""
        optimizers = (each for each in _members(self._objects, set()) if hasattr(each, "param_groups"))
        return ((type(each).__name__, group) for each in optimizers for group in each.param_groups)

    def note_devices(self, tensors: Iterable[Any]) -> None:
        """Note the GPUs on which this process trains. `tensors`: the model's."""
        trained = [*tensors, *(each for _, group in self._groups() for each in group.get("params", ()))]
        devices = dict.fromkeys(str(each.device) for each in trained if is_torch(each))
        self._devices = [each for each in devices if each not in ("cpu", "meta")]

    def settings(self) -> dict[str, float]:
        """The learning rates and other such numbers of the optimizers among them, by a name for messages."""
        return {
            f"{key} of {kind}'s parameter group {number}": value
            for number, (kind, group) in enumerate(self._groups())
            for key, value in group.items()
            if type(value) is float and math.isfinite(value)
        }

    def file(self, about: Mapping[str, Any]) -> Pieces:
        """The content of a file with their present state. Raises ConfigError."""
        packer = Packer()
        objects = [packer.pack(each, f"local[{number}]") for number, each in enumerate(self._objects)]
        generators = {name: packer.pack(each, name) for name, each in default_generators().items()}
        facts = {"kinds": self._kinds, "objects": objects, "generators": generators, "devices": self._devices}
        return dump(packer.arrays, {**about, **facts})

    def load(self, arrays: Mapping[str, Any], about: Mapping[str, Any], tensors: Iterable[Any], cure: str) -> None:
        """Restore them from a parsed `file`. Raises ConfigError, which ends with `cure`. `tensors`: the model's."""
        if about["kinds"] != self._kinds:
            raise ConfigError(
                f"local has {self}, but the saved state has {joined(about['kinds'])}; pass the same objects in the "
                f"same order, or {cure}"
            )
        present = self._devices or ["cpu"]
        moves = dict(zip(about["devices"], cycle(present)))
        unpacker = Unpacker(arrays, tensors, moves, present[0])
        for number, (packed, each) in enumerate(zip(about["objects"], self._objects, strict=True)):
            try:
                unpacker.load(packed, each)
            except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
                raise ConfigError(
                    f"local[{number}], a {self._kinds[number]}, does not fit its saved state "
                    f"({' '.join(str(error).split()):.300}); build it before the loop as it was when it was saved, "
                    f"with all its layers or parameter groups, or {cure}"
                ) from error
        saved = about["generators"]
        moved = {new: saved[old] for old, new in moves.items() if old in saved}
        for name, generator in default_generators().items():
            if packed := moved.get(name, saved.get(name)):
                unpacker.load(packed, generator)


def _members(value: Any, seen: set[int]) -> Iterator[Any]:
    if not isinstance(value, Mapping | list | tuple):
        yield value
    elif id(value) not in seen:
        seen.add(id(value))
        for child in value.values() if isinstance(value, Mapping) else value:
            yield from _members(child, seen)
