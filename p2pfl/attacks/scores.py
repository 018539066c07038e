"""Measures the success of attacks: the quality of reconstructions, and the separation of members from others."""

import math

from torch import Tensor

__all__ = ["auc", "mse", "psnr"]


def mse(found: Tensor, truth: Tensor) -> float:
    """Mean squared error of two tensors of one shape."""
    return float((found.double() - truth.double()).square().mean())


def psnr(found: Tensor, truth: Tensor, peak: float = 1.0) -> float:
    """Peak signal-to-noise ratio in dB, for values from 0 to `peak`: about 10 for a guess, above 20 if it is good.

    >>> import torch
    >>> psnr(torch.tensor([0.1, 0.9]), torch.tensor([0.0, 1.0]))
    20.0
    """
    error = mse(found, truth)
    return round(10 * math.log10(peak**2 / error), 3) if error else math.inf


def auc(members: Tensor, others: Tensor) -> float:
    """The probability that a member has a higher score than a non-member; ties count half. 0.5 is chance level.

    >>> import torch
    >>> auc(torch.tensor([3.0, 1.0]), torch.tensor([2.0, 0.0]))
    0.75
    """
    differences = members.double()[:, None] - others.double()[None, :]
    return float((differences.sign() / 2 + 0.5).mean())
