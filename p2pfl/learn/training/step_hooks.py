"""Hooks before each step of the optimizers that the user builds, and the check that such a step is one of SGD."""

import math
import threading
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from torch import Tensor
from torch.optim import SGD, Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from p2pfl.errors import require
from p2pfl.system.frames import callers_values

__all__ = ["StepArguments", "StepHook", "own_groups", "require_sgd"]

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]  # of `Optimizer.step`: by position, and by name
_BeforeStep = Callable[[Optimizer, tuple[Any, ...], dict[str, Any]], StepArguments | None]

_hooks: dict[StepHook, _BeforeStep] = {}
_registering = threading.Lock()


class StepHook:
    """Calls a function before each step of any optimizer in this process, until `remove`. It may return new arguments.

    A step fails if another thread adds or removes one of torch's global hooks meanwhile. So torch gets only one, which
    stays.
    """

    def __init__(self, before_step: _BeforeStep) -> None:
        with _registering:
            _register_once()
        _hooks[self] = before_step

    def remove(self) -> None:
        """May be called several times."""
        _hooks.pop(self, None)


@cache
def _register_once() -> None:
    register_optimizer_step_pre_hook(_call_hooks)


def _call_hooks(optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> StepArguments | None:
    if not _hooks or _is_within_own_step(optimizer):
        return None
    # A GradScaler tells a fused optimizer to skip its step. Asking waits for the device, and only SGD's are measured.
    if isinstance(optimizer, SGD) and getattr(optimizer, "found_inf", False):
        return None
    for before_step in _hooks.copy().values():
        arguments, keywords = before_step(optimizer, arguments, keywords) or (arguments, keywords)
    return arguments, keywords


def _is_within_own_step(optimizer: Optimizer) -> bool:
    """Whether torch calls its hooks again, for a subclass's `super().step()`. A flag would outlast a failed step."""
    if type(optimizer).__module__.startswith("torch.optim."):  # this saves the walk up the stack
        return False
    hooked = Optimizer.profile_hook_step(Optimizer.step).__code__  # of the function in which torch calls the hooks
    return sum(arguments[0] is optimizer for arguments in callers_values("args", hooked)) > 1


def own_groups(optimizer: Optimizer) -> list[tuple[dict[str, Any], list[Tensor]]]:
    """Each group with its weights, except those that a wrapper such as SAM leaves to an optimizer that it holds."""
    held = [getattr(optimizer, "optimizer", None)]  # it may be a property
    for value in vars(optimizer).values():
        members = list(value.values()) if isinstance(value, dict) else value
        held += members if isinstance(members, list | tuple) else [members]
    wrapped = (each for each in held if isinstance(each, Optimizer) and each is not optimizer)
    inner = {id(weight) for each in wrapped for group in each.param_groups for weight in group["params"]}
    return [(group, [each for each in group["params"] if id(each) not in inner]) for group in optimizer.param_groups]


def require_sgd(optimizer: Optimizer, group: Mapping[str, Any], lr: float, momentum: float, settings: str) -> None:
    """Raise ConfigError unless a group of weights moves as with the built-in SGD.

    Some algorithms infer the gradients from how far the model has moved, and diverge if it moves further.
    `settings`: the name by which the user's code knows the table [train].
    """
    require(
        isinstance(optimizer, SGD),
        f"the algorithm calculates with the steps of train.optimizer, which is sgd, but your optimizer is "
        f"{type(optimizer).__name__}; use torch.optim.SGD, or an algorithm such as fedavg or fedprox",
    )
    require(
        math.isclose(float(group["lr"]), lr, rel_tol=1e-5),
        f"the algorithm calculates with train.lr, which is {lr:g} in this round, but your optimizer has "
        f"{float(group['lr']):g}; set it to {settings}.lr in each round, and use no scheduler",
    )
    require(
        math.isclose(group["momentum"], momentum, rel_tol=1e-5),
        f"the algorithm calculates with train.momentum, which is {momentum:g}, but your optimizer has "
        f"{group['momentum']:g}; set it to {settings}.momentum, or use an algorithm such as fedavg or fedprox",
    )
    for variant in ("nesterov", "dampening") if momentum else ():
        require(
            not group[variant],
            f"the algorithm calculates with train.momentum as a heavy ball, but your optimizer has {variant}; "
            "leave that out",
        )
