"""Recognises a model that gives probabilities in place of logits, and turns them back into logits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

__all__ = ["Head", "as_logits", "head_of"]

Head = Literal["", "sigmoid", "softmax"]
"""The function that a model ends with; empty if it gives logits or numbers."""


class _Probabilities(TorchFunctionMode):
    """Collects the results of each sigmoid, and the probabilities that `BCELoss` gets."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[Tensor] = []

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        found, name = func(*args, **(kwargs or {})), getattr(func, "__name__", "")
        if name in ("sigmoid", "sigmoid_", "special_expit", "binary_cross_entropy"):
            self.seen.append((args[0] if name == "binary_cross_entropy" else found).flatten())
        return found


def head_of(outputs: Any, again: Callable[[], Any]) -> Head:
    """The head of a model with these outputs. `again` computes them once more, with their loss.

    Logits may lie between 0 and 1 too, so that alone proves nothing.
    """
    if not isinstance(outputs, Tensor) or not outputs.is_floating_point() or ((outputs < 0) | (outputs > 1)).any():
        return ""
    with _Probabilities() as watch:
        outputs = again()
    if watch.seen and torch.isin(outputs, torch.cat(watch.seen).to(outputs)).all():
        return "sigmoid"
    sums = (outputs.double().sum(axis) for axis in (1, -1) if outputs.dim() > 1 and outputs.shape[axis] > 1)
    return "softmax" if any(((each - 1).abs() <= 2e-5).all() for each in sums) else ""


def as_logits(outputs: Tensor, head: Head) -> Tensor:
    """The logits behind the outputs of a head. They are finite even for probabilities of 0 and 1."""
    least = torch.finfo(torch.float32).tiny
    logs = outputs.float().clamp(min=least).log()
    return logs if head == "softmax" else logs - (1 - outputs.float()).clamp(min=least).log()
