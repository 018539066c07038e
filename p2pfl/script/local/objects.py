"""The objects that a script names in `local=`, and the optimizers that are found beside them."""

import math
import sys
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pfl.errors import ConfigError, require
from p2pfl.journal.state import Pieces, dump
from p2pfl.modules.same_memory import arrays_in, same_memory
from p2pfl.modules.stateful import access_to, default_generators, has_field, is_nnx
from p2pfl.sums.trees.packing import Packer, Unpacker, fetch_arrays
from p2pfl.sums.trees.walk import check_depth
from p2pfl.sums.vectors import Vector
from p2pfl.text import joined
from p2pfl.wire.arrays import is_array, is_torch

if TYPE_CHECKING:
    from p2pfl.script.local.optimizers import FoundOptimizers, LoopTensors

__all__ = ["CallbackStates", "LocalObjects", "WaitingState"]


class WaitingState(NamedTuple):
    """The saved state of an optimizer that the script builds or completes only within its loop."""

    load: Callable[[Any], None]
    """Takes an object with `state_dict` and `load_state_dict`."""
    is_on_trial: bool
    """See `FoundOptimizers.on_trial`."""


class CallbackStates:
    """Saves the state of a trainer's callbacks with the local state, and restores it after a restart.

    It is passed in `local`, but is none of the script's objects: messages do not name it, and a save may lack it.
    """

    def __init__(self, read: Callable[[], dict[str, Any]], restore: Callable[[dict[str, Any]], None]) -> None:
        self._read = read
        self._restore = restore

    def state_dict(self) -> dict[str, Any]:
        return self._read()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._restore(state)


class LocalObjects:
    """They are saved together with the default random generators."""

    def __init__(self, objects: Sequence[Any]) -> None:
        """Raises ConfigError."""
        self.callbacks = next((each for each in objects if isinstance(each, CallbackStates)), None)
        """None unless a trainer runs the loop."""
        objects = [each for each in objects if not isinstance(each, CallbackStates)]
        for number, each in enumerate(objects):
            require(
                access_to(each) is not None or isinstance(each, MutableMapping | list) or is_array(each),
                f"local[{number}] is a {type(each).__name__}, which cannot be restored in place; pass an object with "
                "state_dict and load_state_dict, or keep the value in a dict",
            )
            check_depth(each, f"local[{number}]", ConfigError)
        self.found: FoundOptimizers | None = None
        self.named = objects
        self.model_seeds: dict[str, object] = {}
        """The generators within the model, by name."""
        self._objects = objects  # without those that are found
        self.waiting: dict[str, WaitingState] = {}  # by form if it trains tensors outside of the model, or else by key
        self._firsts = weakref.WeakValueDictionary(arrays_in(list(objects)))
        self._devices: list[str] = []
        self.snapshot: dict[Hashable, Vector] = {}
        """Their tensors that have been copied from devices in this round."""

    def __bool__(self) -> bool:
        return bool(self.named or self.found or (self.callbacks and self.callbacks.state_dict()))

    def __str__(self) -> str:
        return joined([*_kinds(self._objects), *(key.split()[0] for key in self._kept())])

    @property
    def is_lasting(self) -> bool:
        """Whether any of them is known to carry something from round to round. Plain SGD at one rate does not."""
        if self.named or any(not each.is_on_trial for each in self.waiting.values()):
            return True
        return not all(map(_is_blank, self._kept().values()))

    def find(self, model: LoopTensors) -> None:
        """Add the torch optimizers of the loop; see `FoundOptimizers`."""
        from p2pfl.script.local.optimizers import FoundOptimizers  # noqa: PLC0415 - needs torch

        self.found = FoundOptimizers(model, list(_members(self.named, set())))
        self._objects = [each for each in self.named if not self.found.covers(each)]

    def generators(self) -> dict[str, object]:
        """Those that are saved without being named."""
        return default_generators() | self.model_seeds

    def steppers(self) -> list[Any]:
        """The objects one by one, also within dicts and lists, and with each found optimizer and scheduler."""
        parts = [part for each in self._kept().values() for part in getattr(each, "parts", list)()]
        return list({id(each): each for each in (*_members(self.named, set()), *parts)}.values())

    def _kept(self) -> dict[str, Any]:
        return {} if self.found is None else self.found.kept()

    def personal(self) -> list[Any]:
        """The modules, tensors and arrays among them, also within dicts and lists. None of these may be sent."""
        torch = sys.modules.get("torch")
        kinds = (np.ndarray,) if torch is None else (np.ndarray, torch.Tensor, torch.nn.Module)
        of_flax = getattr(sys.modules.get("flax.nnx"), "Module", ())
        return [each for each in _members(self._objects, set()) if isinstance(each, (kinds, of_flax))]

    def has_layers(self) -> bool:
        """Whether any of `personal` may be a part of the site's model. A single number, such as a loss, is none."""
        return any(map(_is_layer, self.personal()))

    def possible_averages(self) -> list[Any]:
        """The modules among them, and the objects that keep a copy of parameters as those of diffusers do."""
        kind = getattr(sys.modules.get("torch.nn"), "Module", ())
        members = _members(self._objects, set())
        return [each for each in members if isinstance(each, kind) or has_field(each, "shadow_params")]

    def _groups(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """The parameter groups of the optimizers among them, each with the name of its class."""
        optimizers = (each for each in _members(self.named, set()) if has_field(each, "param_groups"))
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
        packer = Packer() if self.found is None else Packer(self.found.covers)
        objects = [packer.pack(each, f"local[{number}]") for number, each in enumerate(self._objects)]
        generators = {name: packer.pack(each, name) for name, each in self.generators().items()}
        facts = {"kinds": _kinds(self._objects), "objects": objects, "generators": generators, "devices": self._devices}
        if self.callbacks is not None:
            facts["callbacks"] = packer.pack(self.callbacks, "the state of the trainer's callbacks")
        facts |= {"found": self.pack_found(packer), "held": self._held()}
        fetch_arrays([packer], self.snapshot)
        return dump(packer.arrays, {**about, **facts})

    def take_snapshot(self) -> None:
        """Copy their tensors from the devices ahead of a save, which then copies only those that have changed."""
        packer = Packer() if self.found is None else Packer(self.found.covers)
        with suppress(Exception):  # the save reads them again and raises; here, that would cut off the mean
            packer.pack(self._objects, "local")
            self.pack_found(packer)
            fetch_arrays([packer], self.snapshot)

    def _held(self) -> list[str]:
        """The paths that still have their first arrays. The script changes those in place, and may hold them too."""
        arrays = arrays_in(list(self.named))
        return [repr(path) for path, array in arrays.items() if self._firsts.get(path) is array]

    def pack_found(self, packer: Packer) -> dict[str, Any]:
        """One that cannot be saved is left out, and becomes `found.problem`."""
        found = self.found
        if found is None:
            return {}
        packed = {}
        kept = found.kept()
        for key, each in (found.on_trial() | kept).items():
            try:
                state = packer.pack(each.state_dict(), "its state")
            except Exception as error:  # noqa: BLE001 - the class may be the user's own
                if key in kept:
                    problem = error.problem if isinstance(error, ConfigError) else error
                    cause = f"the {key.split()[0]} cannot be kept ({problem})"
                    found.problem = cause, "give it a state_dict with only tensors, numbers and texts"
                continue
            packed[key] = {
                "state": ["object", state],
                "form": each.form if hasattr(each, "outside") and each.outside() else "",
                "has_stepped": found.has_stepped(each),
                "is_older": found.is_older(each),
                "is_on_trial": key not in kept,
            }
        return packed

    def load(self, arrays: Mapping[str, Any], about: Mapping[str, Any], tensors: Iterable[Any], cure: str) -> None:
        """Restore them from a parsed `file`. Raises ConfigError, which ends with `cure`. `tensors`: the model's."""
        present = self._devices or ["cpu"]
        moves = dict(zip(about["devices"], cycle(present)))
        unpacker = Unpacker(arrays, tensors, moves, present[0])
        given = self.settings()  # only a found optimizer can take a changed one
        held = set(about["held"])
        with same_memory(list(self.named), lambda path, _: repr(path) in held):
            for number, (packed, each) in enumerate(zip(about["objects"], self._matching(about, cure), strict=False)):
                _load(unpacker, packed, f"local[{number}], a {type(each).__name__},", cure, each)
        for name, restored in self.settings().items():
            first = about.get("settings", {}).get(name)
            if first is not None and given.get(name, first) not in (first, restored):
                raise ConfigError(
                    f"the script now sets {name} to {given[name]:g}, which the saved {restored:g} would replace; set "
                    f"it within the loop, in param_groups, or {cure}"
                )
        self._load_found(about["found"], unpacker, cure)
        if self.callbacks is not None and "callbacks" in about:
            _load(unpacker, about["callbacks"], "a callback of the trainer", cure, self.callbacks)
        saved = about["generators"]
        moved = {new: saved[old] for old, new in moves.items() if old in saved}
        for name, generator in self.generators().items():
            if packed := moved.get(name, saved.get(name)):
                unpacker.load(packed, generator)

    def _load_found(self, entries: Mapping[str, Any], unpacker: Unpacker, cure: str) -> None:
        kept = self._kept()
        taken: list[Any] = []
        for key, entry in entries.items():
            loading = partial(_load, unpacker, entry["state"], f"the {key.split()[0]}", cure)
            form = entry["form"]
            target = kept.get(key)
            # A key says nothing of tensors outside of the model, so it may have passed to another optimizer.
            if target is not None and form and (target.form != form or target in taken):
                target = None
            if target is None and entry["is_older"] and self.found is not None:
                target = self.found.adopt(key, form, taken)
            if target is not None and not entry["is_on_trial"]:
                taken.append(target)
                loading(target)
            elif entry["has_stepped"]:  # and is no leftover of an earlier loop
                self.waiting[form or key] = WaitingState(loading, entry["is_on_trial"])

    def _matching(self, about: Mapping[str, Any], cure: str) -> list[Any]:
        """The object for each one in a save, which may have optimizers and schedulers that are now found instead."""
        parts = [part for each in self._kept().values() for part in getattr(each, "parts", list)()]
        unique = [each for each in parts if _kinds(parts).count(type(each).__name__) == 1]
        for objects in (self._objects, self.named):
            if _kinds(objects) == about["kinds"]:
                return list(objects)
        by_kind = dict(zip(_kinds(unique), unique, strict=True))
        if _kinds(self._objects) == [kind for kind in about["kinds"] if kind not in by_kind]:
            rest = iter(self._objects)
            return [by_kind[kind] if kind in by_kind else next(rest) for kind in about["kinds"]]
        require(
            not (self._objects and about["kinds"]),  # a script may begin or cease to have `local`
            f"local has {joined(_kinds(self._objects))}, but the saved state has {joined(about['kinds'])}; pass the "
            f"same objects in the same order, or {cure}",
        )
        return []


def _load(unpacker: Unpacker, packed: Any, name: str, cure: str, target: Any) -> None:
    try:
        unpacker.load(packed, target)
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise ConfigError(
            f"{name} does not fit its saved state ({' '.join(str(error).split()):.300}); build it before the loop as "
            f"it was when it was saved, with all its layers or parameter groups, or {cure}"
        ) from error


def _is_layer(personal: Any) -> bool:
    if is_array(personal):
        return bool(personal.shape or getattr(personal, "requires_grad", False))
    return is_nnx(personal) or next(personal.parameters(), None) is not None


def _is_blank(found: Any) -> bool:
    """A scaler never is."""
    if not hasattr(found, "outside"):
        return False
    return not (found.has_moments or found.schedulers or found.outside() or found.rates() != found.built_rates)


def _kinds(objects: Iterable[Any]) -> list[str]:
    return [type(each).__name__ for each in objects]


def _members(value: Any, seen: set[int]) -> Iterator[Any]:
    if not isinstance(value, Mapping | list | tuple):
        yield value
    elif id(value) not in seen:
        seen.add(id(value))
        for child in value.values() if isinstance(value, Mapping) else value:
            yield from _members(child, seen)
