"""Samples a tensor during the first steps after a load. It only reads, and puts nothing into the user's module."""

import weakref
from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import unserializable_hook

from p2pfl.modules.mover import is_ordinary
from p2pfl.modules.shards import local_part
from p2pfl.script.stop_checks.watching.beginning import Beginning
from p2pfl.script.stop_checks.watching.trail import Sample, SampledStep, Trail

__all__ = ["TensorProbe"]

_ENTRIES = 256
_STEPS = 24  # more than a cycle of Lookahead, which has 5 to 20
_KEPT = 8  # rounds whose own weights are remembered, since a checkpoint may be the best one, and not the last
_MODELS = 64  # global ones that are remembered; an older one is not near the own weights of the last rounds
_BATCHES = 256  # three steps fit in, also with accumulated gradients

_listening: dict[weakref.ref[TensorProbe], None] = {}
_registered: dict[str, object] = {}


class TensorProbe:
    """Follows a tensor through one round. Make it before the load, and call `begin` after it."""

    def __init__(
        self, tensor: Tensor, last: TensorProbe | None, is_own: Callable[[], bool | None], *, is_brief: bool
    ) -> None:
        """`last`: that of the round before. `is_brief`: it sees only where the training begins, and no later step.

        `is_own`: tells whether the present step is one of this tensor's script; None if that is not known.
        """
        self.tensor = tensor
        self.is_used = False
        """Whether its round has begun. Until then, a further load belongs to the same probe."""
        self._shape = local_part(tensor).shape
        self._is_brief = is_brief
        self._index = _sampled_index(self._shape)
        old = self._read(tensor)
        self._beginning: Beginning = Beginning([old], old, [old])
        self._is_own = is_own
        self._copies: list[tuple[Tensor, Sample]] = []  # of its shape in another optimizer, and where they have begun
        self._is_in_place = False  # whether the tensor itself has got a gradient or a step
        self._had_gradient = False  # the same for the round before
        self._seeks_copies = False
        self._trail: Trail = Trail(old, [old])
        self._holder: Callable[[], Optimizer | None] = lambda: None
        self._parameter: Tensor = tensor  # another object if the tensor is from a state dict
        self._stale: dict[str, Sample] = {}
        self._others: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._name = ""
        self._batches = 0
        self._recent: deque[Sample] = deque(maxlen=_STEPS)
        self._end: Sample | None = None  # the values before the first step that is not in the trail
        self._unhook: Callable[[], object] = lambda: None
        if last is not None and last._shape == self._shape:
            self._trail.longest_move = last._trail.longest_move
            self._trail.earlier = list(last._recent)
            self._stale = {} if is_brief else last._state()
            self._beginning.own = [*last._beginning.own, old][-_KEPT:]
            self._beginning.earlier = [*last._beginning.earlier, last._beginning.loaded][-_MODELS:]
            self._had_gradient = last._is_in_place
            self._seeks_copies = not last._is_in_place

    def begin(self) -> None:
        """The tensor has been loaded."""
        self.stop()
        self._beginning.loaded = self._read(self.tensor)
        self._trail.points = [self._beginning.loaded]
        _register_once()
        reference = weakref.ref(self, _forget)
        _listening[reference] = None
        if self.tensor.requires_grad:  # shows the steps of an optimizer that is not one of torch.optim
            hook = unserializable_hook(partial(_tell, reference, TensorProbe._on_gradient))  # type: ignore[no-untyped-call]
            self._unhook = weakref.finalize(self, self.tensor.register_hook(hook).remove)  # type: ignore[no-untyped-call]

    def stop(self) -> None:
        _forget(weakref.ref(self))
        self._unhook()

    def may_follow(self, optimizer: Optimizer) -> bool:
        """False for the optimizer of another script, and once another one is known to hold the tensor."""
        holder = self._holder()
        return self._is_own() is not False if holder is None else holder is optimizer

    def end(self) -> None:
        """The round's training is over."""
        self.stop()
        self.is_used = True

    def has_gone_back(self) -> bool:
        """After `end`: whether the training has begun at this site's earlier weights."""
        beginning = self._beginning
        if not beginning.starts and self._had_gradient:
            # A trainer that resumes after its last epoch makes no step. A solver may rightly find the same weights
            # again, but it has made no step in the round before either.
            now = self._read(self.tensor)
            if np.array_equal(now, beginning.own[-1]):
                beginning.starts.append(now)
        with np.errstate(all="ignore"):  # the training may have diverged
            return beginning.has_gone_back()

    def moved_copies(self) -> list[bool]:
        """After `end`: for each tensor that was trained in place of this one, whether it began as its equal."""
        copies = [] if self._is_in_place else self._copies
        self._copies = []  # the script may have dropped them
        moved = [start for tensor, start in copies if (np.abs(self._read(tensor) - start) > 0).any()]
        equals = self._beginning.loaded, self._trail.old
        return [any(np.array_equal(start, each) for each in equals) for start in moved]

    def overshoots(self) -> int:
        """After `end`; see `Trail.overshoots`."""
        with np.errstate(all="ignore"):
            return self._trail.overshoots()

    def undoing(self) -> tuple[str, str]:
        """After `end`: the optimizer's class if it is known, and the words of `Trail.undoing`."""
        if self._is_brief:
            return "", ""
        now = self._read(self.tensor)
        with np.errstate(all="ignore"):
            if len(self._trail.points) <= 3:  # otherwise the rest of the round would count as one long step
                self._trail.note(now)
            return self._name, self._trail.undoing(now if self._end is None else self._end)

    def _read(self, tensor: Tensor) -> Sample:
        """NaN, which passes no test, for a tensor that is sparse, or has been resized or offloaded."""
        part = local_part(tensor)
        try:
            if part.shape == self._shape and is_ordinary(part) and part.untyped_storage().nbytes():
                return part[self._index].cpu().double().numpy()
        except RuntimeError:  # it has no storage
            pass
        return np.full(len(self._index[0]), np.nan)

    def _state(self) -> dict[str, Sample]:
        holder = self._holder()
        state = None if holder is None or self._trail.is_plain else holder.state.get(self._parameter)
        if not isinstance(state, dict):
            return {}
        return {key: self._read(value) for key, value in state.items() if self._is_alike(value)}

    def _is_alike(self, value: object) -> bool:
        if not isinstance(value, Tensor) or torch.nn.parameter.is_lazy(value):  # a lazy one has no shape yet
            return False
        return value.is_floating_point() and value.shape == self.tensor.shape

    def _note_in_place(self) -> None:
        self.is_used = True
        if not self._is_in_place:
            self._is_in_place = True
            self._beginning.starts.append(self._read(self.tensor))
        if self._is_brief:
            _forget(weakref.ref(self))

    def _on_gradient(self, gradient: Tensor | None) -> None:
        self._note_in_place()
        self._batches += 1
        trail = self._trail
        if gradient is None or self._is_brief or trail.is_plain or len(trail.points) > 3 or self._batches > _BATCHES:
            return
        trail.note(self._read(self.tensor))
        if len(trail.points) == 1:
            trail.gradient = self._read(gradient) + (0 if trail.gradient is None else trail.gradient)

    def _before_step(self, optimizer: Optimizer) -> None:
        trail = self._trail
        if self._holder() is None and len(trail.points) <= 3:
            self._meet(optimizer)
        if optimizer is not self._holder() or self._is_brief:
            return
        now = self._read(self.tensor)
        self._recent.append(now)
        if len(trail.steps) < _STEPS:
            trail.note(now)
            state = self._state() if self._stale else {}
            self._stale = {key: kept for key, kept in self._stale.items() if np.array_equal(kept, state.get(key, ()))}
        elif self._end is None:
            self._end = now
            if all(np.array_equal(step.after, then) for step, then in zip(trail.steps, self._recent, strict=False)):
                self.stop()  # nothing moves it between steps, so the next probe needs no `earlier` values

    def _after_step(self, optimizer: Optimizer) -> None:
        trail = self._trail
        if optimizer is self._holder() and len(trail.steps) < _STEPS:
            now = self._read(self.tensor)
            state = self._state() if self._stale else {}
            stale = {key: (kept, state[key]) for key, kept in self._stale.items() if key in state}
            trail.steps.append(SampledStep(self._recent[-1], now, stale))

    def _meet(self, optimizer: Optimizer) -> None:
        """Find out whether an optimizer holds the tensor, a copy of it, or neither, as that of another member does."""
        trail = self._trail
        if not self.tensor.requires_grad:  # no gradient shows its steps
            trail.note(self._read(self.tensor))
        if optimizer in self._others:
            return
        self._others.add(optimizer)
        alike = [each for group in optimizer.param_groups for each in group["params"] if self._is_alike(each)]
        for each in alike:
            if each is self.tensor or _is_alias(self.tensor, each):
                self._note_in_place()
                self._holder = weakref.ref(optimizer)
                self._parameter = each
                self._name = type(optimizer).__name__
                trail.is_plain = type(optimizer).__module__.startswith("torch.optim.")
                return
        if self._is_own() and not (self._is_in_place or self._copies):
            self._copies = [(each, self._read(each)) for each in alike]
        if self._seeks_copies and not self._is_in_place:
            self._beginning.starts += map(self._read, alike)
            self._seeks_copies = not self._beginning.is_global()
        if len(trail.points) == 1 and (self.is_used or not self.tensor.requires_grad):
            rounded = (torch.from_numpy(self._read(each)).to(self.tensor.dtype).double().numpy() for each in alike)
            if any(np.array_equal(each, trail.old) for each in rounded):
                trail.has_master = True
                self._name = type(optimizer).__name__


@lru_cache(maxsize=16)
def _sampled_index(shape: torch.Size) -> tuple[Tensor, ...]:
    size = shape.numel()
    places = np.random.default_rng(0).choice(size, min(size, _ENTRIES), replace=False)
    return tuple(torch.from_numpy(each.copy()) for each in np.unravel_index(places, shape))


def _is_alias(tensor: Tensor, parameter: Tensor) -> bool:
    if tensor.requires_grad or not tensor.layout == parameter.layout == torch.strided:
        return False
    return local_part(tensor).data_ptr() == local_part(parameter).data_ptr()


def _forget(reference: weakref.ref[TensorProbe]) -> None:
    _listening.pop(reference, None)


def _tell(reference: weakref.ref[TensorProbe], method: Callable[[TensorProbe, Any], None], news: object) -> None:
    if torch.compiler.is_compiling() or (probe := reference()) is None:
        return
    if not (probe.tensor.is_cuda and torch.cuda.is_current_stream_capturing()):  # a read would break a CUDA graph
        with np.errstate(all="ignore"):
            method(probe, news)


def _tell_all(method: Callable[[TensorProbe, Any], None], optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling() or isinstance(getattr(optimizer, "optimizer", None), Optimizer):
        return  # the latter wraps another one, whose step follows
    for reference in _listening.copy():
        if (probe := reference()) is not None and probe.may_follow(optimizer):  # a simulation has many of each
            _tell(reference, method, optimizer)


def _register_once() -> None:
    """These two stay, since a step fails if another thread adds or removes one of torch's global hooks meanwhile."""
    claim = object()
    if _registered.setdefault("hooks", claim) is not claim:  # atomic, so only one thread gets past
        return
    register_optimizer_step_pre_hook(partial(_tell_all, TensorProbe._before_step))
    register_optimizer_step_post_hook(partial(_tell_all, TensorProbe._after_step))
