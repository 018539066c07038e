"""Checks and counts the steps of the optimizers that a `train.function` builds."""

import threading
from collections import Counter
from collections.abc import Sequence
from typing import Any, Self

import torch
from torch import Tensor
from torch.optim import Optimizer

from p2pfl.errors import ConfigError
from p2pfl.learn.training.step_hooks import StepHook, own_groups, require_sgd

__all__ = ["CheckedSteps"]


class CheckedSteps:
    """Within its block, each step on the model must be one of SGD with this rate and momentum.

    Weights in the memory of `params` are the model's, on any thread. Other weights that this thread steps may be a copy
    of the model, or something else that the function trains. Only the result tells which; see `require_of`.
    """

    def __init__(self, params: Tensor, lr: float, momentum: float, path: str) -> None:
        """`path`: of the function."""
        self._device = params.device
        self._addresses = range(params.data_ptr(), params.data_ptr() + params.nbytes)
        self._lr = lr
        self._momentum = momentum
        self._path = path
        self._thread = threading.get_ident()
        self._steps: Counter[int] = Counter()  # by the address of the weight
        self._suspects: dict[int, tuple[Tensor, str]] = {}  # the same: other weights, with the fault of their steps

    def __enter__(self) -> Self:
        self._hook = StepHook(self._before_step)
        return self

    def __exit__(self, *_: object) -> None:
        self._hook.remove()

    @property
    def count(self) -> int:
        """The number of steps on `params`. Optimizers that each have a part of it make one step together."""
        return max(self._steps.values(), default=0)

    def require_of(self, trained: Sequence[Tensor]) -> None:
        """Raise ConfigError if one of these tensors is a copy of a weight that has had another kind of step."""
        for weight, fault in self._suspects.values():
            if any(each.shape == weight.shape and _is_copy(each, weight) for each in trained):
                raise ConfigError(fault)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        for group, stepped in own_groups(optimizer):
            weights = [weight for weight in stepped if weight.requires_grad]
            ours = [each for each in weights if each.device == self._device and each.data_ptr() in self._addresses]
            if not ours and threading.get_ident() != self._thread:
                continue
            self._steps.update(weight.data_ptr() for weight in ours)
            try:
                require_sgd(optimizer, group, self._lr, self._momentum, "spec")
            except ConfigError as error:
                fault = f"in train.function {self._path!r}, {error}"
                if ours:
                    raise ConfigError(fault) from None
                self._suspects |= {weight.data_ptr(): (weight.detach(), fault) for weight in weights}


def _is_copy(tensor: Tensor, weight: Tensor) -> bool:
    return torch.allclose(tensor, weight.to(tensor), rtol=0, atol=0, equal_nan=True)
