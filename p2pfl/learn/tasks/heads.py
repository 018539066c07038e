"""Recognises a model that gives probabilities in place of logits, and turns them back into logits."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

__all__ = ["Head", "as_logits", "heads_of"]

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


def heads_of(outputs: Any, again: Callable[[bool], Any]) -> tuple[Head, Head]:
    """The heads of a model in a training and in an evaluation, where it has these outputs. Many train on logits.

    `again(training)` computes the outputs once more, with their loss.
    """
    return (_head_of(again, True), _head_of(again, False)) if _is_from_0_to_1(outputs) else ("", "")


def _is_from_0_to_1(outputs: Any) -> bool:
    return isinstance(outputs, Tensor) and outputs.is_floating_point() and not ((outputs < 0) | (outputs > 1)).any()


def _head_of(again: Callable[[bool], Any], training: bool) -> Head:
    """Logits may lie between 0 and 1 too, so that alone proves nothing."""
    with _Probabilities() as watch:
        outputs = again(training)
    if not _is_from_0_to_1(outputs):
        return ""
    if watch.seen and torch.isin(outputs, torch.cat(watch.seen).to(outputs)).all():
        return "sigmoid"
    sums = (outputs.double().sum(axis) for axis in (1, -1) if outputs.dim() > 1 and outputs.shape[axis] > 1)
    return "softmax" if any(((each - 1).abs() <= 2e-5).all() for each in sums) else ""


def as_logits(outputs: Tensor, head: Head) -> Tensor:
    """The logits behind the outputs of a head. They are finite even for probabilities of 0 and 1."""
    least = torch.finfo(torch.float32).tiny
    logs = outputs.float().clamp(min=least).log()
    return logs if head == "softmax" else logs - (1 - outputs.float()).clamp(min=least).log()
