"""Finds the torch optimizers that train a loop's model and outlive a round, with their schedulers."""

from __future__ import annotations

import gc
import weakref
import zlib
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook

from p2pfl.modules.optimizer_state import OptimizerState, text_of

__all__ = ["FoundOptimizers"]

_listening: dict[weakref.ref[FoundOptimizers], None] = {}


class FoundOptimizers:
    """One that exists before the loop counts at once. One that is built within it counts from its second round on."""

    def __init__(self, name_of: Callable[[Any], str], named: Sequence[Any]) -> None:
        """`name_of`: gives "" for a tensor that is not the model's, such as another site's. `named`: see `local`."""
        self.round = 0
        self.problem: tuple[str, str] | None = None
        """The cause and the cure, if something outlives its round that a restart could not restore."""
        self.restore: Callable[[str, OptimizerState], bool] = lambda key, state: False
        """Is called before an optimizer's first step. Returns whether it has a saved state."""
        self._name_of = name_of
        self._named = [each for each in named if _is_optimizer(each)]
        self._stepped = weakref.WeakKeyDictionary[Optimizer, tuple[OptimizerState, set[int]]]()  # in these rounds
        self._others = weakref.WeakSet[Optimizer]()  # a simulation has many, and each steps often
        self._kept: list[OptimizerState] = []
        self._search()
        if len(self._kept) > len({*map(self._key_of, self._kept)}):
            gc.collect()  # one of two that look alike may be garbage
            self._search()
        _register_once()
        _listening[weakref.ref(self, lambda dead: _listening.pop(dead, None))] = None

    def __bool__(self) -> bool:
        """It stays true when they die, so that a further save replaces the last one with their state."""
        return bool(self._kept)

    def close(self) -> None:
        _listening.pop(weakref.ref(self), None)

    def forget(self) -> None:
        self.close()
        self._kept = []

    def kept(self) -> dict[str, Any]:
        """The objects to save, by names that are the same at each start."""
        alive = [each for each in self._kept if each.optimizer() is not None]
        keys = [self._key_of(each) for each in alive]
        return {f"{key} {keys[:at].count(key)}": alive[at] for at, key in enumerate(keys)} | self._scaler

    def states(self) -> list[OptimizerState]:
        """Those that are kept, and those that may turn out to outlive their first round."""
        stepped = (state for state, _ in self._stepped.values())
        return [each for each in dict.fromkeys([*self._kept, *stepped]) if each.optimizer() is not None]

    def has_stepped(self, state: Any) -> bool:
        return isinstance(state, OptimizerState) and state.optimizer() in self._stepped

    def check_twins(self) -> None:
        """A restart could swap the states of two that look alike. Plain SGD has none."""
        for state in filter(self.has_stepped, self._twins):
            optimizer = state.optimizer()
            if (optimizer.state or state.schedulers) and optimizer not in self._named:
                self.problem = f"two {type(optimizer).__name__} optimizers look alike", "name both in local="

    def covers(self, value: Any) -> bool:
        """Whether it is saved here, or only passes its calls on to one that is, as the wrappers of accelerate do."""
        parts = [*self._scaler.values(), *(part for each in self._kept for part in each.parts())]
        if isinstance(value, Optimizer) and not _is_optimizer(value):
            return any(value.state is getattr(each, "state", None) for each in parts)
        inner = value.scheduler if type(value).__name__ == "AcceleratedScheduler" else value
        return any(inner is each for each in parts)

    def _key_of(self, state: OptimizerState) -> str:
        names = [[self._name_of(each) for each in group["params"]] for group in state.param_groups]
        return f"{'+'.join(type(each).__name__ for each in state.parts())} {zlib.crc32(repr(names).encode()):x}"

    def _search(self) -> None:
        found = _instances(Optimizer, LRScheduler, torch.amp.GradScaler)
        others = [each for each in found if _is_optimizer(each) and each not in self._named]
        own = [*self._named, *filter(self._trains, others)]
        states = [(len(each.state), OptimizerState(each, _schedulers_of(each, found))) for each in own]
        # Two of one class with the same tensors differ in their settings, or one has served an earlier loop.
        marks = {state: f"{self._key_of(state)} {size} {state.given}" for size, state in states}
        self._kept = sorted(marks, key=marks.__getitem__)
        self._twins = [each for each in marks if [*marks.values()].count(marks[each]) > 1]
        scalers = [each for each in found if isinstance(each, torch.amp.GradScaler) and vars(each).get("_enabled")]
        # Nothing leads from a model to its scaler, so that counts only where no other model trains.
        self._scaler = {"GradScaler": scalers[0]} if own and len(scalers) == 1 and {*others} <= {*own} else {}

    def _trains(self, optimizer: Optimizer) -> bool:
        return any(self._name_of(each) for group in optimizer.param_groups for each in group["params"])

    def _before_step(self, optimizer: Optimizer) -> None:
        if optimizer not in self._stepped:
            if optimizer not in self._named and not self._trains(optimizer):
                self._others.add(optimizer)
                return
            state = next((each for each in self._kept if each.optimizer() is optimizer), OptimizerState(optimizer))
            self._stepped[optimizer] = state, set()
            if state not in self._kept and self.round == 2 and self._kept:
                gc.collect()  # it may replace one that must no longer be saved
            rates = [{"lr": group.get("lr")} for group in optimizer.param_groups]
            if self.restore(f"{self._key_of(state)} 0", state) and state not in self._kept:
                self._kept.append(state)
                for group, rate in zip(optimizer.param_groups, rates, strict=True):
                    group.update(rate)  # the round has set it already, as a trainer with a new scheduler does
        state, rounds = self._stepped[optimizer]
        if len(rounds) == 1 and self.round not in rounds:
            self._note_outliving(state)
        if len(rounds) < 2:  # an endless loop would fill the memory
            rounds.add(self.round)

    def _note_outliving(self, state: OptimizerState) -> None:
        if state not in self._kept:
            self._kept.append(state)
        if "initial_lr" in state.param_groups[0] and not state.schedulers:  # a scheduler has been built since
            gc.collect()  # that of the round before may be garbage, and a new one has made no step yet
            for each in _schedulers_of(state.optimizer(), _instances(LRScheduler)):
                if getattr(each, "last_epoch", 0) > 0:
                    self.problem = (
                        f"the {type(each).__name__} is built within the loop and kept",
                        "build it before that",
                    )


def _is_optimizer(value: Any) -> bool:
    """False for a wrapper without a state of its own, and for one that another thread is just building."""
    return isinstance(value, Optimizer) and {"state", "param_groups"} <= vars(value).keys()


def _instances(*bases: type) -> list[Any]:
    """Nothing leads from a model to these objects, but the garbage collector knows the instances of a class."""
    kinds = [*bases]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), bases)]


def _schedulers_of(optimizer: Optimizer, found: Sequence[Any]) -> list[Any]:
    """Without those that another one holds and saves, as SequentialLR does."""
    schedulers = [each for each in found if isinstance(each, LRScheduler)]
    own = [each for each in schedulers if getattr(vars(each).get("optimizer"), "state", None) is optimizer.state]
    fields = [field for each in own for field in vars(each).values()]
    inner = {id(part) for field in fields for part in (field if isinstance(field, list | tuple) else [field])}
    return sorted((each for each in own if id(each) not in inner), key=lambda each: (str(type(each)), text_of(each)))


def _tell_all(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling() and _is_optimizer(optimizer):
        for reference in _listening.copy():
            if (found := reference()) is not None and optimizer not in found._others:
                found._before_step(optimizer)


@cache
def _register_once() -> None:
    """The hook stays, since a step fails if another thread removes one of torch's global hooks meanwhile."""
    register_optimizer_step_pre_hook(_tell_all)
