"""The state of a torch optimizer and its schedulers. A setting that the script has changed overrides the saved one."""

import re
import warnings
import weakref
import zlib
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from p2pfl.modules.same_memory import same_memory
from p2pfl.modules.shards import local_part
from p2pfl.script.local.outside_buffers import OutsideBuffers

__all__ = ["OptimizerState", "step_scheduler", "text_of"]


class OptimizerState:
    """It holds the optimizer weakly, since one that the script drops has not outlived its round."""

    def __init__(self, optimizer: Optimizer, schedulers: Sequence[Any], name_of: Callable[[Any], str]) -> None:
        """`name_of`: see `LoopTensors`. The optimizer's other tensors are saved with it."""
        self.is_restored = False
        self._name_of = name_of
        self._buffers = OutsideBuffers({}, name_of)
        self._is_changed = False  # whether the script has other settings than before the restart
        self.optimizer: Callable[[], Any] = weakref.ref(optimizer)
        self.schedulers: list[Callable[[], Any]] = [weakref.ref(each) for each in schedulers]
        self.given = [_texts(each) for each in (*optimizer.param_groups, *map(vars, schedulers))]
        """The settings of each parameter group and each scheduler, as the script has built them."""
        self.built_rates = [float(group.get("lr") or 0) for group in optimizer.param_groups]
        self._loaded: list[tuple[Any, dict[str, Any], list[Any]]] = []  # each scheduler, its state, and the rates
        # ZeroRedundancyOptimizer would need all ranks. Its state is in an inner optimizer, which is found too.
        self._class = Optimizer if hasattr(optimizer, "consolidate_state_dict") else type(optimizer)

    @property
    def param_groups(self) -> Any:
        return self.optimizer().param_groups

    def parts(self) -> list[Any]:
        """The optimizer and its schedulers, as far as the script still has them."""
        return [part for each in (self.optimizer, *self.schedulers) if (part := each()) is not None]

    @property
    def kinds(self) -> str:
        return "+".join(type(each).__name__ for each in self.parts())

    @property
    def form(self) -> str:
        """Its classes and the shapes of its tensors. They identify it where those tensors have no names."""
        shapes = [[is_lazy(each) or tuple(each.shape) for each in group["params"]] for group in self.param_groups]
        return f"{self.kinds} {zlib.crc32(repr(shapes).encode()):x}"

    @property
    def has_moments(self) -> bool:
        return any(getattr(self.optimizer(), "state", {}).values())

    def rates(self) -> list[float] | None:
        """Those of its groups; None while a CUDA graph is captured, which reading a tensor would spoil."""
        rates = [group.get("lr") for group in self.param_groups]
        if any(getattr(each, "is_cuda", False) for each in rates) and torch.cuda.is_current_stream_capturing():
            return None
        return [float(each or 0) for each in rates]

    def has_intended_rates(self) -> bool:
        """Whether its rates come from a restored scheduler, or from a setting that the script has changed."""
        scheduled = ([*map(float, each.get_last_lr())] for each in self.parts()[1:] if hasattr(each, "_last_lr"))
        return self.is_restored and (self._is_changed or any(each == self.rates() for each in scheduled))

    def trains_as(self, other: OptimizerState) -> bool:
        """Whether both have one class, and the very same tensors."""
        is_alike = type(self.optimizer()) is type(other.optimizer())
        return is_alike and [*map(id, self._tensors())] == [*map(id, other._tensors())]

    def outside(self) -> dict[int, Tensor]:
        """The tensors that it trains outside of the model, such as a copy or a parameter of the loss, by position."""
        tensors = self._tensors()
        moments = self.optimizer().state
        trained = (
            at for at, each in enumerate(tensors) if each.requires_grad or each.grad is not None or each in moments
        )
        return {at: tensors[at] for at in trained if not (self._name_of(tensors[at]) or is_lazy(tensors[at]))}

    def _outside_buffers(self) -> dict[str, Tensor]:
        outside = self.outside()
        if outside.keys() != self._buffers.positions:  # a search in each round would be slow
            self._buffers = OutsideBuffers(outside, self._name_of)
        return self._buffers.tensors()

    def _tensors(self) -> list[Tensor]:
        return [each for group in self.param_groups for each in group["params"]]

    def state_dict(self) -> dict[str, Any]:
        optimizer, *schedulers = self.parts()
        schedule = [[self._without_constants(each.state_dict()), _steps_of(each)] for each in schedulers]
        state = self._class.state_dict(optimizer)
        outside = {at: each.detach() for at, each in self.outside().items()}
        tensors = {"outside": outside, "buffers": self._outside_buffers()}
        return {"optimizer": state, "schedule": schedule, "given": self.given, "rates": self.built_rates, **tensors}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        with same_memory([self.param_groups, self.optimizer().state]):
            self._load(saved)
        tensors = self._tensors()
        for at, values in saved["outside"].items():
            tensors[at].detach().copy_(values)
        for key, buffer in self._outside_buffers().items():
            if key in saved["buffers"] and saved["buffers"][key].shape == buffer.shape:  # a cache may have grown
                buffer.copy_(saved["buffers"][key])

    def load_at_step(self, saved: dict[str, Any], model: Sequence[Tensor], *, is_new: bool) -> bool:
        """Load it in the middle of a round. Returns whether its tensors outside of the model are as they should be.

        Those are not written: the round has used them, and may have filled them with the global model. `is_new`:
        whether the round has built it, and so has set its rates, as a trainer with a new scheduler does.
        """
        rates = [deepcopy(group.get("lr")) for group in self.param_groups]
        with same_memory([self.param_groups, self.optimizer().state]):
            self._load(saved)
            if is_new:
                self._set_rates(rates)
        tensors = self._tensors()
        return all(_is_among(tensors[at], [values, *model]) for at, values in saved["outside"].items())

    def _set_rates(self, rates: Sequence[Any]) -> None:
        for group, rate in zip(self.param_groups, rates, strict=False):
            group["lr"] = rate

    def _load(self, saved: dict[str, Any]) -> None:
        optimizer, *schedulers = self.parts()
        groups = optimizer.param_groups
        own = [dict(group) for group in groups]
        # A decay by a metric or by hand cannot be made again, so a new rate gets the same factor.
        is_scaled = not optimizer.state and all(isinstance(each, ReduceLROnPlateau) for each in schedulers)
        moments = optimizer.state
        self._class.load_state_dict(optimizer, saved["optimizer"])
        if optimizer.state is not moments:
            moments.clear()
            moments.update(optimizer.state)
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        # Torch has made new ones, but a wrapper such as SAM shares these.
        optimizer.param_groups = groups
        optimizer.state = moments

        pairs = zip(self.given, saved["given"], strict=False)
        changed = {key for given, first in pairs for key in given if first.get(key, given[key]) != given[key]}
        schedule = [(each, *state) for each, state in zip(schedulers, saved["schedule"], strict=True)]
        is_changed = bool(changed) or any(_has_other_function(each, state) for each, state, _ in schedule)
        for group, given, first in zip_longest(groups, own, saved["rates"]):  # a script may have added groups
            group.update({key: given[key] for key in given.keys() & changed - {"lr"}})
            if is_changed and given.get("lr") is not None:
                group["lr"] = given["lr"] * (group["lr"] / first if first and is_scaled else 1)
        for scheduler, state, steps in sorted(schedule, key=lambda each: each[2]):  # a warm-up comes first
            if is_changed and not isinstance(scheduler, ReduceLROnPlateau):
                last = getattr(
                    scheduler, "total_steps", steps
                )  # larger batches shorten a OneCycleLR, which then raises
                step_scheduler(scheduler, 0, min(steps, last), scheduler.step)
            else:
                scheduler.load_state_dict(scheduler.state_dict() | {key: state[key] for key in state.keys() - changed})
        self._loaded = [(each, each.state_dict(), [deepcopy(group["lr"]) for group in groups]) for each in schedulers]
        self.is_restored = True
        self._is_changed = is_changed

    def clear_moments(self) -> None:
        """Let the optimizer begin anew at its next step."""
        self.optimizer().state.clear()

    def undo_catching_up(self, pace: float) -> None:
        """Take back the steps by which a script has moved a loaded schedule to its round, as if that were new.

        Call it at the first step. `pace`: the rounds of the group for each one that the loaded state has seen.
        """
        for scheduler, state, rates in self._loaded:
            made = _steps_of(scheduler) - state.get("last_epoch", 0)
            if made >= round(state.get("last_epoch", 0) * pace) > 1:  # a single step may be that of this round
                scheduler.load_state_dict(state)
                with same_memory(self.param_groups):
                    self._set_rates(rates)
                step_scheduler(scheduler, 0, made, scheduler.step)
        self._loaded = []

    def _without_constants(self, state: dict[str, Any]) -> dict[str, Any]:
        """A scheduler may hold an object that no file takes, such as the script's arguments, and never change it."""
        texts = _texts({key: each for key, each in state.items() if getattr(each, "__dict__", None)})
        constants = {key for key, _ in texts.items() & {item for given in self.given for item in given.items()}}
        return {key: each for key, each in state.items() if key not in constants or hasattr(each, "state_dict")}


def step_scheduler(scheduler: object, known: int, target: int, step: Callable[[], object]) -> None:
    """Call `step` until a scheduler has made `target` steps. `known`: those so far, if it does not count them."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r".*`lr_scheduler\.step\(\)`", UserWarning)  # of steps without the optimizer
        for _ in range(_steps_of(scheduler, known), target):
            step()


def text_of(value: Any) -> str:
    """A text that is the same in each process, so it has no addresses."""
    if isinstance(value, list | tuple):
        return str([text_of(each) for each in value])
    fields = {key: each for key, each in getattr(value, "__dict__", {}).items() if key != "optimizer"}
    return re.sub(r" at 0x\w+", "", repr(fields or value))


def _is_among(tensor: Tensor, others: Sequence[Tensor]) -> bool:
    own = local_part(tensor)
    parts = (local_part(each) for each in others)
    return any(each.shape == own.shape and torch.equal(each.to(own), own) for each in parts)


def _texts(settings: Mapping[str, Any]) -> dict[str, str]:
    return {key: text_of(value) for key, value in dict(settings).items() if key not in ("params", "optimizer")}


def _steps_of(scheduler: Any, known: int = 0) -> int:
    first_part = getattr(scheduler, "_schedulers", [None])[0]  # ChainedScheduler has no count of its own
    return getattr(scheduler, "last_epoch", getattr(first_part, "last_epoch", known))


def _has_other_function(scheduler: Any, state: dict[str, Any]) -> bool:
    """Whether a LambdaLR would now give another rate at the saved step, as when it decays over a higher count."""
    if not isinstance(scheduler, LambdaLR) or any(state["lr_lambdas"]):  # an object's fields are settings
        return False
    pairs = zip(state["base_lrs"], scheduler.lr_lambdas, strict=False)
    return bool(state["_last_lr"] != [rate * factor(state["last_epoch"]) for rate, factor in pairs])
