"""Makes class weights count in DP-SGD, where the loss of each unit is computed and clipped alone.

torch divides a weighted loss by the weights in its batch, so the weight of a single example would cancel. Here the
divisor is the harmonic mean of the class weights. It depends on no example, and equals the mean weight of the examples
if the weights balance the classes. Clipping to one bound would cancel the weights again. So only the heaviest class
gets the whole bound, and each other class its share.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

__all__ = ["weighted_loss"]


def weighted_loss(loss_of: Callable[..., Tensor], *given: Any) -> tuple[Tensor, Tensor]:
    """The loss of one unit, and its share of the clipping bound, in [0, 1]."""
    with _ClassWeights() as seen:
        loss = loss_of(*given)
    return loss, torch.stack(seen.shares).amax().nan_to_num(1.0).clamp(0, 1) if seen.shares else loss.new_ones(())


class _ClassWeights(TorchFunctionMode):
    """Finds `weight` and `pos_weight` in torch's losses, however the user's code calls them."""

    def __init__(self) -> None:
        self.shares: list[Tensor] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        named = kwargs or {}  # these functions pass on all but their first two arguments by name
        if func is functional.binary_cross_entropy_with_logits and named["pos_weight"] is not None:
            positive, targets = named["pos_weight"].detach(), args[1].detach()
            self.shares.append((1 + (positive - 1) * targets).amax() / positive.amax().clamp(min=1))
        if func not in (functional.cross_entropy, functional.nll_loss) or named["weight"] is None:
            return func(*args, **named)
        weights, targets = named["weight"].detach().nan_to_num(posinf=0.0), args[1].detach()
        if targets.is_floating_point():  # torch divides by the number of examples
            self.shares.append((targets.movedim(min(1, targets.dim() - 1), -1) @ weights).amax() / weights.amax())
            return func(*args, **named)
        counted = targets != named["ignore_index"]
        self.shares.append((weights[targets * counted] * counted).amax() / weights.amax())
        if named["reduction"] != "mean":
            return func(*args, **named)
        harmonic = (weights > 0).sum() / weights.reciprocal().nan_to_num(posinf=0.0).sum()
        return func(*args, **{**named, "reduction": "sum"}) / (harmonic * counted.sum().clamp(min=1))
