"""Combines the changes of one round, so that a malicious one does little harm.

All nodes must get the same bits. So this uses only sorting, integers, and single products and sums in a fixed order,
which all processors compute alike. The rules of a server multiply matrices, and cannot promise that.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from p2pfl.aggregators.spec import RobustSpec

__all__ = ["combined", "needed_changes"]

_OUTLIER = 10.0  # without a rule, a change is clipped to this many times the median norm
_NORM_BITS = 15  # of each number, in a norm


def needed_changes(spec: RobustSpec) -> int:
    """The number of changes that a round needs, so that most of them are honest."""
    return 2 * spec.liars + 1


def combined(terms: Sequence[tuple[int, Tensor]], spec: RobustSpec) -> Tensor:
    """The mean change of a round, from each node's work and vector. A robust rule gives all the same weight.

    >>> terms = [(1, torch.tensor([1.0])), (1, torch.tensor([2.0])), (2, torch.tensor([1024.0]))]
    >>> combined(terms, RobustSpec()), combined(terms, RobustSpec(rule="median"))
    (tensor([10.7500]), tensor([2.]))
    """
    works, vectors = [work for work, _ in terms], [vector for _, vector in terms]
    if spec.plain:
        return _mean(_clipped(vectors, _OUTLIER), works)
    if spec.rule == "norm-bound":
        kept = _clipped(vectors, 1.0, spec.radius)
    else:
        cut = (len(terms) - 1) // 2 if spec.rule == "median" else spec.byzantine
        kept = list(torch.stack(vectors).sort(dim=0).values[cut : len(terms) - cut])
    return _mean(kept, [1] * len(kept))


def _clipped(vectors: Sequence[Tensor], factor: float, radius: float = 0.0) -> list[Tensor]:
    """The vectors, shortened to `radius`, or else to `factor` times their median norm."""
    norms = [_norm(vector) for vector in vectors]
    radius = radius or factor * sorted(norms)[len(norms) // 2]
    return [
        vector if norm <= radius else torch.where(vector.isfinite(), vector * (radius / norm), vector)
        for vector, norm in zip(vectors, norms, strict=True)
    ]


def _norm(vector: Tensor) -> float:
    """The norm of a vector's finite numbers, from their leading bits. The order of the sum does not matter."""
    finite = vector.nan_to_num(0.0, 0.0, 0.0)
    largest = float(finite.abs().max()) if len(finite) else 0.0
    unit = 2.0 ** max(-100, math.frexp(largest)[1] - _NORM_BITS)
    return math.sqrt(int(finite.div_(unit).int().square_().sum())) * unit


def _mean(vectors: Sequence[Tensor], works: Sequence[int]) -> Tensor:
    whole = sum(works)
    shares = (vector * (work / whole) for work, vector in zip(works, vectors, strict=True))
    mean = next(shares)
    for share in shares:
        mean += share
    return mean
