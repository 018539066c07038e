"""Follows the torch optimizers of one loop, and says which of them outlive a round.

Torch's global hook shows each step in the process. A step belongs to the loop whose model it trains, and otherwise to
the loop whose script makes it. The search of the heap is needed only for what must be restored before it steps.
"""

import gc
import weakref
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from p2pfl.modules.stateful import is_scheduler
from p2pfl.script.local.optimizer_search import is_optimizer, schedulers_of
from p2pfl.script.local.optimizer_state import OptimizerState
from p2pfl.script.local.scalers import OwnScaler
from p2pfl.system.collector import is_frozen, referring_instances

__all__ = ["FoundOptimizers", "LoopTensors"]

_SCALER = "GradScaler"
_listening: dict[weakref.ref[FoundOptimizers], None] = {}
_served = WeakIdKeyDictionary()  # for each kept optimizer and scaler, a weak reference to a tensor of that loop's model


class LoopTensors(NamedTuple):
    """Says what belongs to a loop."""

    tensors: Sequence[torch.Tensor]
    """The shared and the personalized ones."""
    name_of: Callable[[Any], str]
    """Gives "" for any other tensor."""
    is_own_step: Callable[[], bool | None]
    """See `LoadWatch.is_own_step`."""


@dataclass(slots=True)
class _Steps:
    """The first and the last round in which an optimizer has stepped."""

    state: OptimizerState
    first: int
    last: int
    is_on_trial: bool = False
    """Whether it was built in the loop, and no earlier round has shown if the script keeps such a one."""


class FoundOptimizers:
    """Keeps an optimizer that is older than the loop, or that steps in a second round."""

    def __init__(self, model: LoopTensors, named: Sequence[Any]) -> None:
        """`named`: the objects in `local`."""
        self.round = 0
        self.problem: tuple[str, str] | None = None
        """The cause and the cure, if something outlives its round that a restart cannot restore."""
        self.restore: Callable[[str, OptimizerState, bool], bool] = lambda key, state, is_new: False
        """Is called before an optimizer's first step, and says if that was built in the loop. True if it has loaded."""
        self.note_step: Callable[[OptimizerState], None] = lambda state: None
        """Is called before an optimizer's first step in each round."""
        self.model = model
        self._local = named
        self._named = [each for each in named if is_optimizer(each)]
        self._stepped = weakref.WeakKeyDictionary[Optimizer, _Steps]()
        self._forms: set[str] = set()  # of all that have stepped
        self._others = weakref.WeakSet[Optimizer]()  # a simulation has many, and each steps often
        self._strays = weakref.WeakKeyDictionary[Optimizer, int]()  # they step in a thread of no loop, since that round
        self._kept: list[OptimizerState] = []
        self._has_dropped = False  # any of those
        self._older: list[OptimizerState] = []  # all that were built before the loop, and may belong to it
        self._search()
        if len(self._kept) > len({*map(self._key_of, self._kept)}):
            gc.collect()  # one of two that look alike may be garbage
            self._search()
        _register_once()
        _listening[weakref.ref(self, lambda dead: _listening.pop(dead, None))] = None

    def __bool__(self) -> bool:
        """It stays true when the kept ones die, so that a further save replaces the last one with their state."""
        return bool(self._kept or self._has_dropped or self._scaler or self.on_trial())

    def close(self) -> None:
        _listening.pop(weakref.ref(self), None)

    def forget(self) -> None:
        self.close()
        self._kept = []
        self._scaling.scaler = None

    # -- what is saved -----------------------------------------------------------------------------------------------

    def kept(self) -> dict[str, Any]:
        """The objects to save, by names that are the same at each start."""
        return self._by_keys(self._kept) | self._scaler

    @property
    def _scaler(self) -> dict[str, Any]:
        scaler = self._scaling.scaler
        return {} if scaler is None else {_SCALER: scaler}

    def on_trial(self) -> dict[str, OptimizerState]:
        """Those to save once as well, since only their next round shows whether they have outlived this one."""
        steps = (each for each in list(self._stepped.values()) if each.is_on_trial and each.first == self.round)
        return self._by_keys([each.state for each in steps if each.state.has_moments])

    def states(self) -> list[OptimizerState]:
        """Those that are kept, and those that may turn out to outlive their first round."""
        stepped = (each.state for each in self._stepped.values())
        return [each for each in dict.fromkeys([*self._kept, *stepped]) if each.optimizer() is not None]

    def has_stepped(self, state: Any) -> bool:
        return isinstance(state, OptimizerState) and state.optimizer() in self._stepped

    def is_older(self, state: Any) -> bool:
        return state in self._older or state is self._scaling.scaler

    def check_twins(self) -> None:
        """A restart could swap the states of two that look alike. Plain SGD of the model has none."""
        if self._scaling.has_second:
            self.problem = "the training uses two GradScalers", "name both in local="
        unnamed = [each for each in self.states() if each in self._kept and each.optimizer() not in self._named]
        apart = [each.form for each in unnamed if not self._trains(each.optimizer())]
        for state in filter(self.has_stepped, unnamed):
            has_twin = state in self._twins and (state.has_moments or state.schedulers)
            if has_twin or apart.count(state.form) > 1:
                kind = type(state.optimizer()).__name__
                self.problem = f"two {kind} optimizers look alike", "name both in local="

    def covers(self, value: Any) -> bool:
        """Whether it is saved here, or only passes its calls on to one that is, as the wrappers of accelerate do."""
        parts = [*self._scaler.values(), *(part for each in self._kept for part in each.parts())]
        if isinstance(value, Optimizer) and not is_optimizer(value):
            return any(value.state is getattr(each, "state", None) for each in parts)
        inner = value.scheduler if type(value).__name__ == "AcceleratedScheduler" else value
        return any(inner is each for each in parts)

    def _by_keys(self, states: Sequence[OptimizerState]) -> dict[str, OptimizerState]:
        alive = [each for each in states if each.optimizer() is not None]
        keys = [self._key_of(each) for each in alive]
        return {f"{key} {keys[:at].count(key)}": alive[at] for at, key in enumerate(keys)}

    def _key_of(self, state: OptimizerState) -> str:
        names = [[self.model.name_of(each) for each in group["params"]] for group in state.param_groups]
        return f"{state.kinds} {zlib.crc32(repr(names).encode()):x}"

    # -- before the first round --------------------------------------------------------------------------------------

    def _search(self) -> None:
        found = [*referring_instances(Optimizer, LRScheduler, torch.amp.GradScaler), *self._local]
        unnamed = [each for each in found if is_optimizer(each) and each not in self._named]
        own = [*self._named, *filter(self._trains, unnamed)]
        free = [each for each in unnamed if each not in own and not _loops_trained_by(each)]
        states = {each: OptimizerState(each, schedulers_of(each, found), self.model.name_of) for each in (*own, *free)}
        self._older = list(states.values())
        # Two of one class with the same tensors differ in their settings, or one has served an earlier loop.
        marks = {states[each]: f"{self._key_of(states[each])} {len(each.state)} {states[each].given}" for each in own}
        self._kept = sorted(marks, key=marks.__getitem__)
        self._twins = [each for each in marks if [*marks.values()].count(marks[each]) > 1]
        self._scaling = OwnScaler(found, self._local, trains_alone=bool(own) and {*unnamed} <= {*own})

    def adopt(self, key: str, form: str, taken: Sequence[Any]) -> Any:
        """Keep and return what was saved under `key`, if that is not kept yet; None if the script lacks it.

        Call it only for what was older than its loop. That must be among the candidates, so a single one is no guess.
        `taken`: those that have their states already.
        """
        alike: Sequence[Any] = self._scalers() if key == _SCALER else self._with_form(form, taken)
        if len(alike) > 1:
            self.problem = (
                f"the process has several of the {key.split()[0]} that was saved",
                "name this loop's in local=",
            )
        if len(alike) != 1:
            return None
        if key == _SCALER:
            self._scaling.scaler = alike[0]
            self._note_served(alike[0])
        else:
            self._keep(alike[0])
        return alike[0]

    def _with_form(self, form: str, taken: Sequence[Any]) -> list[OptimizerState]:
        alike = [each for each in self._older if each not in taken and each.optimizer() and each.form == form]
        if known := [each for each in alike if each in self._kept]:
            return known
        if len(alike) <= 1:
            return alike
        gc.collect()  # one may be left over from an earlier fold
        alive = [each for each in alike if each.optimizer()]
        return [each for each in alive if not self._has_served_other(each.optimizer())] or alive

    def _scalers(self) -> list[Any]:
        alike = self._scaling.candidates()
        return [each for each in alike if not self._has_served_other(each)] or alike

    def _has_served_other(self, helper: object) -> bool:
        """It only chooses among several. If a step then shows that the choice was wrong, `check_twins` stops."""
        if helper not in _served:
            return False
        tensor = _served[helper]()
        return tensor is None or not self.model.name_of(tensor)

    def _keep(self, state: OptimizerState) -> None:
        if state not in self._kept:
            self._kept.append(state)
        self._note_served(state.optimizer())

    def _note_served(self, helper: object) -> None:
        """A model of arrays has no tensor by which a later loop could know it."""
        tensors = self.model.tensors
        _served[helper] = weakref.ref(tensors[0]) if tensors else lambda: None

    # -- the steps ---------------------------------------------------------------------------------------------------

    def _trains(self, optimizer: Optimizer) -> bool:
        return any(self.model.name_of(each) for group in optimizer.param_groups for each in group["params"])

    def _knows(self, optimizer: Optimizer) -> bool:
        return optimizer in self._stepped or optimizer in self._others or optimizer in self._strays

    def _meet(self, optimizer: Optimizer, trained: Sequence[FoundOptimizers]) -> None:
        """Decide whose optimizer this is, at its first step. `trained`: the loops whose models it trains."""
        is_own = self in trained if trained else self.model.is_own_step()
        if is_own or optimizer in self._named:
            self._begin_steps(optimizer)
        elif is_own is None:
            self._strays[optimizer] = self.round
        else:
            self._others.add(optimizer)

    def _begin_steps(self, optimizer: Optimizer) -> None:
        older = next((each for each in self._older if each.optimizer() is optimizer), None)
        state = older or OptimizerState(optimizer, (), self.model.name_of)
        is_first_of_form = state.form not in self._forms
        self._forms.add(state.form)
        self._scaling.note_step(optimizer)
        if self._scaling.scaler is not None:
            self._note_served(self._scaling.scaler)
        if is_first_of_form:  # a search in each round would be slow
            self._check_visible(state)
        has_replaced = older is None and self._replace(state)
        is_restored = self.restore(f"{self._key_of(state)} 0", state, older is None)
        if is_restored or older is not None:
            self._keep(state)
        is_on_trial = (is_first_of_form or has_replaced) and state not in self._kept
        self._stepped[optimizer] = _Steps(state, self.round, self.round, is_on_trial)
        self.note_step(state)

    def _replace(self, new: OptimizerState) -> bool:
        """Stop keeping an optimizer of the same tensors, unless it steps again. Returns whether there was one.

        A variable or garbage may still hold it, and a restart would then give its state to the new one.
        """
        busy = [each.state for each in self._stepped.values() if each.last == self.round]
        idle = [each for each in self._kept if each not in busy and each.optimizer() not in self._named]
        replaced = [each for each in idle if each.optimizer() is None or each.trains_as(new)]
        self._kept = [each for each in self._kept if each not in replaced]
        self._has_dropped |= bool(replaced)
        return bool(replaced)

    def _check_visible(self, state: OptimizerState) -> None:
        optimizer = state.optimizer()
        if optimizer in self._named:
            is_complete = "initial_lr" not in state.param_groups[0] or any(map(is_scheduler, self._local))
        else:
            is_complete = state in self._older
        if not is_complete and is_frozen(optimizer):
            cause = f"gc.freeze() hides the {state.kinds}, and any scheduler or GradScaler beside it"
            self.problem = cause, "name all of these in local="

    def _before_step(self, optimizer: Optimizer) -> None:
        steps = self._stepped.get(optimizer)
        if steps is not None and steps.last != self.round:
            if steps.last == steps.first or steps.state not in self._kept:
                self._note_outliving(steps.state)
            steps.last = self.round
            self.note_step(steps.state)
        # A stray beside a loop that has steps of its own is another learner's.
        elif not self._forms and self._strays.get(optimizer, self.round) != self.round:
            cause = f"the {type(optimizer).__name__} steps in a thread of its own, on tensors outside of the model"
            self.problem = cause, "name it in local="

    def _note_outliving(self, state: OptimizerState) -> None:
        self._keep(state)
        if "initial_lr" in state.param_groups[0] and not state.schedulers:  # a scheduler has been built since
            gc.collect()  # that of the round before may be garbage, and a new one has made no step yet
            for each in schedulers_of(state.optimizer(), referring_instances(LRScheduler)):
                if getattr(each, "last_epoch", 0) > 0:
                    self.problem = (
                        f"the {type(each).__name__} is built within the loop and kept",
                        "build it before that",
                    )


def _loops() -> list[FoundOptimizers]:
    return [found for reference in _listening.copy() if (found := reference()) is not None]


def _loops_trained_by(optimizer: Optimizer) -> list[FoundOptimizers]:
    return [each for each in _loops() if optimizer in each._named or each._trains(optimizer)]


def _tell_all(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling() or not is_optimizer(optimizer):
        return
    loops = _loops()
    if strangers := [each for each in loops if not each._knows(optimizer)]:
        trained = _loops_trained_by(optimizer)
        for each in strangers:
            each._meet(optimizer, trained)
    for each in loops:
        each._before_step(optimizer)


@cache
def _register_once() -> None:
    """The hook stays, since a step fails if another thread removes one of torch's global hooks meanwhile."""
    register_optimizer_step_pre_hook(_tell_all)
