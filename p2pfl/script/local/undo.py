"""Takes back what a skipped round has done to the local state. It needs no folder.

Only the parts that a round has harmed go back. A cursor or a generator that went back too would bring the same bad
batch again.
"""

import math
import weakref
from collections.abc import Callable, Hashable, Iterable, MutableMapping, Sequence
from contextlib import suppress
from copy import deepcopy
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.modules.same_memory import arrays_in, same_memory
from p2pfl.modules.stateful import access_to, has_field, is_scheduler
from p2pfl.script.local.objects import LocalObjects
from p2pfl.sums.trees.packing import Packer, Unpacker, fetch_arrays
from p2pfl.sums.vectors import Vector
from p2pfl.wire.arrays import is_torch

__all__ = ["FiniteState", "ScheduleMark"]

_SCHEDULED = ("lr", "momentum", "betas")  # the settings that torch's schedulers write


class ScheduleMark:
    """The present point of the schedulers among some objects, and the rates of the optimizers.

    It holds them weakly, since one that outlives its round would be saved; see `FoundOptimizers`.
    """

    def __init__(self, objects: Sequence[Any]) -> None:
        self.schedulers = [(weakref.ref(each), each.state_dict()) for each in objects if is_scheduler(each)]
        self._optimizers = [(weakref.ref(each), _rates_of(each)) for each in objects if has_field(each, "param_groups")]

    def rewind(self) -> None:
        for reference, state in self.schedulers:
            if (scheduler := reference()) is not None:
                scheduler.load_state_dict(state)
        for reference, rates in self._optimizers:
            for group, settings in zip(getattr(reference(), "param_groups", ()), rates, strict=False):
                with same_memory(group):
                    group.update(deepcopy(settings))


class _Copy(Packer):
    """A copy of one part in host memory, once `_complete` has got it. Raises ConfigError."""

    def __init__(self, value: Any, is_elsewhere: Callable[[Any], bool]) -> None:
        super().__init__(is_elsewhere)
        self.has_floats = False  # in a tensor or an array
        self.faults = 0  # the numbers that are not finite; a mask or a best loss may have some from the start
        self.tensor_faults: list[Any] = []  # those of each tensor, on its device
        self.packed = self.pack(value, "local")
        self.held = weakref.WeakValueDictionary(arrays_in(value))

    def _pack(self, value: Any, name: str) -> Any:
        if isinstance(value, float):
            self.faults += math.isnan(value)
        elif isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "fV" and not value.dtype.names:
            self.has_floats = True
            self.faults += int(np.count_nonzero(~np.isfinite(np.asarray(value))))
        elif is_torch(value) and value.is_floating_point():
            from p2pfl.modules.shards import local_part  # noqa: PLC0415 - needs torch

            self.has_floats = True
            self.tensor_faults.append((~local_part(value).to_dense().isfinite()).sum())
        return super()._pack(value, name)

    def _keep(self, raw: Vector) -> str:
        return super()._keep(raw.copy())


class _Part(NamedTuple):
    """An object, or one entry of a dict."""

    value: Any
    """For an entry, a dict with only that entry."""
    owner: MutableMapping[Any, Any] | None = None


class FiniteState:
    """The last finite state of an endless loop's local objects. All methods block."""

    def __init__(self, objects: LocalObjects, module: Any) -> None:
        """`module`: the model, if it is one."""
        self._objects = objects
        self._buffers = []
        if module is not None:
            from p2pfl.modules.unsaved_buffers import UnsavedBuffers  # noqa: PLC0415 - needs torch

            self._buffers.append(UnsavedBuffers(module))
        self._last = self._copies()

    def renew(self, tensors: Iterable[Any], *, is_after_bad_update: bool = False) -> bool:
        """Put back each part that is no longer finite, and copy the others. Returns whether any went back.

        A bad update may also leave huge finite moments, so then all arrays of floats go back. `tensors`: the model's.
        """
        tensors = list(tensors)
        schedule = ScheduleMark(self._objects.steppers())
        copies = self._copies()
        has_undone = False
        for key, (part, now) in list(copies.items()):
            _, last = self._last.get(key, (part, None))
            is_spoilt = now.faults > (0 if last is None else last.faults)
            if not (is_spoilt or (is_after_bad_update and now.has_floats)):
                continue
            has_undone = True
            if last is None:
                _drop(part)
                del copies[key]
            else:
                _load(part, last, tensors)
                copies[key] = part, last
        self._last = copies
        if has_undone:  # the group's rounds go on, and so does their schedule
            schedule.rewind()
        return has_undone

    def _copies(self) -> dict[Hashable, tuple[_Part, _Copy]]:
        found = self._objects.found
        parts: dict[Hashable, _Part] = {}
        for each in (*self._objects.named, *(() if found is None else found.states()), *self._buffers):
            if isinstance(each, MutableMapping) and access_to(each) is None:
                parts |= {(id(each), key): _Part({key: value}, each) for key, value in each.items()}
            else:
                parts[id(each)] = _Part(each)
        copies = {}
        for key, part in parts.items():
            with suppress(ConfigError):  # a site with a folder is refused for that, and any other may keep it
                copies[key] = part, _Copy(part.value, (lambda _: False) if found is None else found.covers)
        self._complete([copy for _, copy in copies.values()])
        return copies

    def _complete(self, copies: Sequence[_Copy]) -> None:
        """Fetch the tensors and the counts of all parts together, since each fetch waits for the device."""
        fetch_arrays(copies, self._objects.snapshot)
        if counts := [count for copy in copies for count in copy.tensor_faults]:
            from p2pfl.modules.mover import numbers_of  # noqa: PLC0415 - needs torch

            numbers = iter(numbers_of(counts))
            for copy in copies:
                copy.faults += sum(islice(numbers, len(copy.tensor_faults)))
                copy.tensor_faults.clear()


def _load(part: _Part, last: _Copy, tensors: list[Any]) -> None:
    # An array that the round has put in place of another may be part of something else, so it is not written.
    with same_memory(part.value, lambda path, array: last.held.get(path) is array):
        Unpacker(last.arrays, tensors, {}, "cpu").load(last.packed, part.value)
    if part.owner is not None:
        part.owner.update(part.value)


def _drop(part: _Part) -> None:
    """Undo an entry or an optimizer that the script has made only in this round."""
    if part.owner is not None:
        del part.owner[next(iter(part.value))]
    elif hasattr(part.value, "clear_moments"):
        part.value.clear_moments()


def _rates_of(optimizer: Any) -> list[dict[str, Any]]:
    return [{key: deepcopy(group[key]) for key in _SCHEDULED if key in group} for group in optimizer.param_groups]
