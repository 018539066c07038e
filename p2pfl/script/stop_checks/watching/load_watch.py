"""Sees to it that a training begins at the loaded weights, or says why it has not. It needs no torch."""

import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.script.stop_checks.watching.probe import TensorProbe

__all__ = ["LoadWatch", "TrainingFacts"]

# An optimizer's copy shows within a few rounds, and each sample makes the host wait for the device. So later rounds
# follow one tensor, and only up to its first gradient.
_FULL_ROUNDS = 8

_script: ContextVar[object] = ContextVar("script")


class TrainingFacts(NamedTuple):
    """The findings about the training of one round."""

    undoing: tuple[str, str] | None = None
    """The cause and the cure, if it has gone on from the site's own weights."""
    has_trained_copy: bool = False
    """Whether an optimizer has moved a copy of the model, while the model has got no gradient and no step."""
    has_diverged: bool = False
    has_hooks: bool = False
    """Whether the model has tensors of torch. Otherwise nothing has seen the training begin."""
    has_dropped_model: bool = False
    """Whether the script has kept its own arrays of JAX into this round, but has neither kept nor taken the mean's."""


class LoadWatch:
    """Watches the loads of one loop of rounds."""

    def __init__(self, *, is_in_place: bool = True) -> None:
        """Without `is_in_place`, a load reaches the training only if the script takes it; see `note_taken`."""
        self._probes: dict[str, TensorProbe] = {}
        self._rounds = 0
        self._is_closed = False
        self._is_in_place = is_in_place
        self._is_taken = True  # since the last update, like the next
        self._is_assigned = False
        self._own_arrays: list[weakref.ref[Any]] = []  # those that the script has assigned last
        self._global_arrays: list[weakref.ref[Any]] = []  # those that it could take since, before the last load
        self._has_dropped_model = False
        self._token = object()
        self.claim_steps()

    def claim_steps(self) -> None:
        """Count the steps in this task or thread as this loop's, also in those that it starts by asyncio."""
        _script.set(self._token)

    def is_own_step(self) -> bool | None:
        """Whether the script of this loop is running; None in a thread of no loop."""
        return _is_own_step(self._token)

    def note_taken(self) -> None:
        self._is_taken = True
        self._has_dropped_model = False

    def note_assigned(self) -> None:
        self._is_assigned = True

    def note_replaced(self, arrays: Iterable[Any], *, are_own: bool) -> None:
        """A load replaces these arrays of JAX. `are_own`: whether the script has assigned them."""
        references = [weakref.ref(each) for each in arrays]
        if are_own:
            self._own_arrays = references
        self._global_arrays = [] if are_own else references

    def begin_training(self) -> None:
        """Call it after a round's load. A script that took the model after the last mean still holds its arrays."""
        has_own = any(each() is not None for each in self._own_arrays)
        has_global = any(each() is not None for each in self._global_arrays)
        # With overlap, no load begins a round, and the script rightly goes on from its own weights.
        self._has_dropped_model = has_own and bool(self._global_arrays) and not has_global

    @contextmanager
    def loading(self, leaves: Mapping[str, Any]) -> Iterator[None]:
        """A block that writes into these leaves in place. Only torch's tensors among them are watched."""
        kind: Any = getattr(sys.modules.get("torch"), "Tensor", ())
        tensors = {name: leaf for name, leaf in leaves.items() if isinstance(leaf, kind)}
        if not tensors:
            yield
            return
        from p2pfl.modules.masters import refresh_masters  # noqa: PLC0415 - needs torch

        if not self._probes or any(each.is_used for each in self._probes.values()):
            self._renew(tensors)
        yield
        refresh_masters(tensors.values())
        for probe in self._probes.values():
            probe.begin()

    def end_training(self) -> TrainingFacts:
        """Call it after a round's training."""
        probes = self._probes.values()
        for probe in probes:
            probe.end()
        undoing = None if self._is_closed else self._undoing()
        self._is_taken = self._is_in_place
        self._is_assigned = False
        copies = [probe.moved_copies() for probe in probes]
        # A local head may have the shape of one shared matrix, but not its values, nor the shapes of all.
        has_trained_copy = any(map(any, copies)) or (len(copies) > 1 and all(copies))
        # In a linear model with large targets, one small batch can overshoot by chance.
        least = 1 if len(probes) > 1 else 2
        has_diverged = sum(probe.overshoots() for probe in probes) >= least
        return TrainingFacts(undoing, has_trained_copy, has_diverged, bool(probes), self._has_dropped_model)

    def _undoing(self) -> tuple[str, str] | None:
        if self._is_assigned and not self._is_taken:
            return (
                "this round's training has not begun at the global model, since JAX's arrays cannot be loaded in place",
                "take them from round.state at the start of each round",
            )
        for name, probe in self._probes.items():
            if probe.has_gone_back():
                return (
                    f"this round's training has begun at this site's earlier weights of {name!r}, undoing the mean",
                    "resume no checkpoint within the loop, and load the model into any copy, such as master weights, "
                    "at the start of each round",
                )
            optimizer, copy = probe.undoing()
            if copy:
                return (
                    f"the optimizer{optimizer and ' '}{optimizer} keeps its own copy of {name!r}, which pulls the "
                    "model back to this site's old weights and undoes the mean",
                    f"at the start of each round, copy each parameter into its {copy} or build a new optimizer",
                )
        return None

    def close(self) -> None:
        """Remove the hooks. Later loads still reach DeepSpeed's master weights."""
        self._is_closed = True
        for probe in self._probes.values():
            probe.stop()
        self._probes = {}

    def _renew(self, tensors: Mapping[str, Tensor]) -> None:
        from p2pfl.script.stop_checks.watching.probe import TensorProbe  # noqa: PLC0415 - needs torch

        if self._is_closed:
            return
        self._rounds += 1
        is_brief = self._rounds > _FULL_ROUNDS
        names = _chosen(tensors)[-1:] if is_brief else _chosen(tensors)  # the last one is trained also in fine-tuning
        for probe in self._probes.values():
            probe.stop()
        probing = partial(TensorProbe, is_own=partial(_is_own_step, self._token), is_brief=is_brief)
        self._probes = {name: probing(tensors[name], self._probes.get(name)) for name in names}


def _is_own_step(token: object) -> bool | None:
    """Whether the script with this token is running; None in a thread of none. A simulation has many in one process."""
    running = _script.get(None)
    return None if running is None else running is token


def _chosen(tensors: Mapping[str, Tensor]) -> list[str]:
    """The first, the middle and the last trained matrix, since parts of a model may have different optimizers."""
    names = [name for name, tensor in tensors.items() if tensor.is_floating_point() and tensor.ndim and tensor.numel()]
    names = [name for name in names if tensors[name].requires_grad] or names  # a state dict does not tell
    names = [name for name in names if tensors[name].ndim > 1] or names
    return names if len(names) <= 3 else [names[0], names[len(names) // 2], names[-1]]
