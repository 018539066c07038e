"""Corrects the gradients of a module that the user's own loop trains, by a hook before each step of its optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from p2pfl.learn.arrays import Floats
from p2pfl.learn.training.step_hooks import StepArguments, StepHook, require_sgd

__all__ = ["CorrectedSteps"]


class CorrectedSteps:
    """Adds `drift + proximal * (weights - present weights)` to the gradients of each step, until `remove`.

    The term comes after accumulation, unscaling and clipping, as in the built-in training. A hook on the tensors would
    come before them.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        drift: Mapping[str, Floats],
        proximal: float,
        lr: float | None,
        momentum: float = 0.0,
    ) -> None:
        """`tensors`: of the module, by the names in `drift`.

        If `lr` is given, each step must be one of SGD with this rate and `momentum`.
        """
        weights = {name: tensor for name, tensor in tensors.items() if tensor.requires_grad}
        self._drifts = {id(w): torch.tensor(drift[name], device=w.device) for name, w in weights.items() if drift}
        self._starts = {id(w): w.detach().clone() for w in weights.values() if proximal}
        self._steps = dict.fromkeys(map(id, weights.values()), 0)
        self._proximal = proximal
        self._lr = lr
        self._momentum = momentum
        self._hook = StepHook(self._before_step)

    @property
    def steps(self) -> int:
        """The number of steps so far. Optimizers that each have a part of the module make one step together."""
        return max(self._steps.values())

    def remove(self) -> None:
        """Stop correcting. May be called several times."""
        self._hook.remove()

    def _before_step(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> StepArguments | None:
        weights = self._stepped(optimizer)
        closure: Callable[[], Any] | None = arguments[1] if len(arguments) > 1 else keywords.get("closure")
        if closure is None:
            self._correct(weights, getattr(optimizer, "grad_scale", None))
            return None

        def corrected() -> Any:  # Lightning runs the backward pass in the closure
            loss = closure()
            self._correct(weights, None)
            return loss

        return arguments[:1], {**keywords, "closure": corrected}

    def _stepped(self, optimizer: Optimizer) -> list[Tensor]:
        """Count a step. Returns the weights that it changes; raises ConfigError if the algorithm assumes another."""
        found = []
        for group in optimizer.param_groups:
            ours = [weight for weight in group["params"] if id(weight) in self._steps]
            if ours and self._lr is not None:
                require_sgd(optimizer, group, self._lr, self._momentum, "round.settings")
            found += ours
        for weight in found:
            self._steps[id(weight)] += 1
        return found

    def _correct(self, weights: list[Tensor], scale: Tensor | None) -> None:
        """`scale`: by which a fused optimizer has yet to divide the gradients."""
        for weight in weights:
            key = id(weight)
            if weight.grad is None or not (self._drifts or self._starts):
                continue
            term = self._drifts.get(key, 0.0)
            if self._starts:
                term = (weight.detach() - self._starts[key]).mul_(self._proximal).add_(term)
            weight.grad = weight.grad.to_dense() + (term if scale is None else term * scale)
