"""Robust rules for a node in gossip, which trusts only one model: its own.

They take the distances (n,) of the neighbours' models to the node's own, in float64, and return weights (n,) for the
differences to it. `f` is the number of neighbours that may be malicious. A rule also gets those of `shares`, `radius`,
`norm` and `progress` that it has parameters for.
"""

import math

import torch
from torch import Tensor

from p2pfl.aggregators.combinations import cut

__all__ = ["balance", "nearest", "self_centered_clipping"]

_NEAR, _NARROWING, _OWN_SHARE = 0.5, 1.0, 0.5  # gamma, kappa and alpha of Balance


def self_centered_clipping(distances: Tensor, shares: Tensor, f: int, radius: float = 0.0) -> Tensor:
    """Mixing in which no neighbour pulls further than `radius`. `shares`: the neighbours' weights in the mixing matrix.

    L. He, S. P. Karimireddy, M. Jaggi: "Byzantine-Robust Decentralized Learning via ClippedGossip", 2022,
    https://arxiv.org/abs/2202.01545. The default radius is the largest distance after leaving out the f largest.
    """
    known = distances.sort(descending=True).values
    return shares * cut(distances, radius or float(known[min(f, len(known) - 1)]))


def nearest(distances: Tensor, f: int) -> Tensor:
    """The mean of the node's own model and its neighbours' models, without the f farthest.

    S. Farhadkhani, R. Guerraoui, N. Gupta, L. Hoang, R. Pinot, J. Stephan: "Robust Collaborative Learning with Linear
    Gradient Overhead", ICML 2023, https://arxiv.org/abs/2209.10931.
    """
    kept = distances.sort(stable=True).indices[: len(distances) - f]
    weights = torch.zeros_like(distances)
    weights[kept] = 1 / (len(kept) + 1)
    return weights


def balance(distances: Tensor, norm: float, progress: float, radius: float = 0.0) -> Tensor:
    """Half the node's own model, and half the mean of the neighbours' models that are near it.

    `norm`: the norm of the node's own model. `progress`: of the course, from 0 to 1; the limit for near models shrinks
    with it. `radius`: the limit at the start, as a share of the norm.

    M. Fang, Z. Zhang, Hairi, P. Khanduri, J. Liu, S. Lu, Y. Liu, N. Gong: "Byzantine-Robust Decentralized Federated
    Learning", CCS 2024, https://arxiv.org/abs/2406.10416. Deviation: the default of `radius` is 0.5 instead of
    the paper's 0.3, with which nodes with small models and unlike data accept no neighbour.
    """
    accepted = (distances <= (radius or _NEAR) * math.exp(-_NARROWING * progress) * norm).double()
    return accepted * (1 - _OWN_SHARE) / accepted.sum().clamp(min=1)
