"""Applies the metrics of learn/metrics/definitions.py to the tensors that a model gives."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from p2pfl.errors import ConfigError
from p2pfl.learn.metrics.definitions import METRICS

__all__ = ["builtin"]


def builtin(metric: str, outputs: Any, targets: Tensor) -> float:
    """The metric with this name, over all examples. NaN if it is not defined for them.

    Raises ConfigError if the outputs are not those of a classifier, or not one number for each target.
    """
    if not len(targets):
        return math.nan
    if "numbers" in METRICS[metric].applies:
        numbers = _shaped(metric, outputs, targets, "one number for each target")
        return METRICS[metric].of(*(each.double().reshape(len(each), -1).numpy() for each in (numbers, targets)))
    if targets.is_floating_point() and targets.dim() > 1:
        return _by_label(metric, _shaped(metric, outputs, targets, "one output for each label"), targets)
    return METRICS[metric].of(_logits(metric, outputs, targets).numpy(), targets.long().numpy())


def _by_label(metric: str, outputs: Tensor, targets: Tensor) -> float:
    """The mean over the labels for which a metric is defined. Targets (examples, labels) are 1, 0 or NaN."""
    labels = zip(outputs.unbind(1), targets.unbind(1), strict=True)
    known = ((scores[~truth.isnan()], truth[~truth.isnan()].long()) for scores, truth in labels)
    return torch.tensor([builtin(metric, *each) for each in known], dtype=torch.float64).nanmean().item()


def _shaped(metric: str, outputs: Any, targets: Tensor, needed: str) -> Tensor:
    if not isinstance(outputs, Tensor) or outputs.numel() != targets.numel():
        raise ConfigError(f"metrics.own {metric!r} needs {needed}; {_shape(outputs)}")
    return outputs.reshape(targets.shape)


def _logits(metric: str, outputs: Any, targets: Tensor) -> Tensor:
    """The logits of shape (examples, classes). A single column is the logit of the second of two classes."""
    if isinstance(outputs, Tensor) and outputs.numel() == targets.numel() and int(targets.max()) < 2:
        second = outputs.double().reshape(-1, 1)
        return torch.cat([torch.zeros_like(second), second], 1)
    if isinstance(outputs, Tensor) and outputs.dim() == 2 and int(targets.max()) < outputs.shape[1]:
        return outputs.double()
    raise ConfigError(f"metrics.own {metric!r} needs one output for each class; {_shape(outputs)}")


def _shape(outputs: Any) -> str:
    return f"this model's outputs are a {type(outputs).__name__} {tuple(getattr(outputs, 'shape', ()))}".rstrip(" ()")
