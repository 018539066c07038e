"""The Gaussian mechanism on tensors: clips updates to a fixed or adaptive bound, and adds noise.

Uniform numbers of 53 bits become normal ones in float64 (G. Box, M. Muller: "A Note on the Generation of Random Normal
Deviates", 1958). They are added before anything is rounded to float32. This hides the low bits of floats, which could
reveal the original value (I. Mironov: "On Significance of the Least Significant Bits for Differential Privacy", CCS
2012).

The adaptive bound: G. Andrew, O. Thakkar, B. McMahan, S. Ramaswamy: "Differentially Private Learning with Adaptive
Clipping", NeurIPS 2021, https://arxiv.org/abs/1905.03871.
"""

import math

import numpy as np
import torch
from torch import Tensor

from p2pfl.privacy.noise import Source, uniform

__all__ = ["add_noise", "clipped", "gaussian", "is_within", "next_bound", "update_multiplier"]

_PAIRS = 1 << 18  # pairs of normal numbers that are made at a time: 4 MB of bytes
_CACHED = 1 << 15  # numbers whose noise stays in the processor's cache

_ROUNDING = 1 - 2.0**-22  # keeps the norm within the bound after every number is rounded to float32


def _norm(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def is_within(vector: Tensor, bound: float) -> bool:
    """Whether `clipped` leaves a vector unchanged. False for a vector that is not finite."""
    return _norm(vector) <= bound * _ROUNDING


def clipped(vector: Tensor, bound: float) -> Tensor:
    """A whole update, all tensors together, scaled down to the L2 norm `bound` if it is longer: float64, in new memory.

    An update with NaN or infinite numbers becomes zeros. So no failure in training can exceed the bound.

    >>> clipped(torch.tensor([3.0, 4.0]), 1.0).float()
    tensor([0.6000, 0.8000])
    """
    norm = _norm(vector)
    if not math.isfinite(norm):
        return torch.zeros_like(vector, dtype=torch.float64)
    whole = vector.double()
    return whole.clone() if norm <= bound * _ROUNDING else whole * (bound * _ROUNDING / norm)


def next_bound(bound: float, within: float, quantile: float, rate: float = 0.2) -> float:
    """The bound for the next round, after a share `within` of the updates was within this one.

    >>> round(next_bound(0.1, 0.9, 0.5), 10)
    0.0923116346
    """
    return bound * math.exp(-rate * (within - quantile))


def update_multiplier(multiplier: float, count_sigma: float) -> float:
    """The noise multiplier for the updates that, together with a noisy count, costs as much as `multiplier` alone.

    `count_sigma`: standard deviation of the noise in the sum over clients of 1/2 (within the bound) or -1/2. Raises
    ValueError if the count alone costs more.

    >>> round(update_multiplier(1.0, 5.0), 12)
    1.005037815259
    """
    left = multiplier**-2 - (2 * count_sigma) ** -2
    if left <= 0:
        raise ValueError(f"a count with noise of {count_sigma} costs more than a noise multiplier of {multiplier}")
    return 1 / math.sqrt(left)


def gaussian(source: Source, numel: int, sigma: float) -> Tensor:
    """Independent normal numbers with standard deviation `sigma`, (numel,), float64."""
    found = np.empty(numel + numel % 2)
    for start in range(0, len(found), 2 * _PAIRS):
        part = found[start : start + 2 * _PAIRS]
        half = len(part) // 2
        chances = uniform(source, len(part))
        radius = np.sqrt(-2 * np.log1p(-chances[:half]))  # 1 - u is never 0
        angle = 2 * np.pi * chances[half:]
        part[:half], part[half:] = radius * np.cos(angle), radius * np.sin(angle)
    return torch.from_numpy(found[:numel]).mul_(sigma)


def add_noise(source: Source, vector: Tensor, sigma: float) -> None:
    """Add normal numbers to a vector in place. It is three times as fast as `gaussian`, but has other last bits.

    The noise is drawn and added in host memory. A vector on a device goes there and back as a whole.
    """
    on_host = vector.cpu()
    for part in torch.split(on_host, _CACHED):
        chances = torch.from_numpy(uniform(source, len(part) + len(part) % 2))
        radius, angle = chances.view(2, -1)
        radius.neg_().add_(1).log_().mul_(-2 * sigma**2).sqrt_()
        cosine = angle.mul_(2 * np.pi).cos()
        angle.sin_().mul_(radius)
        radius.mul_(cosine)
        part.copy_(chances[: len(part)].add_(part))
    if on_host is not vector:
        vector.copy_(on_host)
