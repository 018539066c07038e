"""Makes a device compute losses over (examples, classes, places) as losses over (all places, classes).

The kernel for the first form overflows in its backward pass beyond 2^31 logits: CUDA fails, and XPU gives gradients of
zero (https://github.com/pytorch/pytorch/issues/190139). The CPU keeps that form, as the other rounds differently.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

__all__ = ["FlatLosses", "flat_losses"]


class FlatLosses(TorchFunctionMode):
    """Flattens the arguments of each `cross_entropy` and `nll_loss` while it is active, also in the user's code."""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        named = kwargs or {}  # both functions pass on all but their first two arguments by name
        if func in (functional.cross_entropy, functional.nll_loss):
            logits, targets = args
            if logits.dim() > 2 and targets.shape == (len(logits), *logits.shape[2:]):
                found = func(logits.movedim(1, -1).flatten(0, -2), targets.flatten(), **named)
                return found.view(targets.shape) if found.dim() else found
        return func(*args, **named)


def flat_losses(targets: object, device: torch.device | None = None) -> AbstractContextManager[object]:
    """The context in which to compute the loss of such targets. `device`: where, if not on their own."""
    if not isinstance(targets, Tensor) or targets.dim() < 2 or targets.is_floating_point():
        return nullcontext()
    return nullcontext() if (device or targets.device).type == "cpu" else FlatLosses()
