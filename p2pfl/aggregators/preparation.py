"""Preparations of updates before a robust rule: each computes new updates as weighted sums of the old ones.

Functions take inner products as in combinations.py, and return a matrix (m, n) with a row for each new update.
"""

import torch
from torch import Tensor

from p2pfl.aggregators.combinations import cut, distances

__all__ = ["BUCKET", "adaptive_clipping", "buckets", "nearest_neighbor_mixing"]

BUCKET = 2  # updates in a bucket


def nearest_neighbor_mixing(products: Tensor, f: int) -> Tensor:
    """Replace each update by the mean of the n - f nearest ones, including itself.

    Y. Allouah, S. Farhadkhani, R. Guerraoui, N. Gupta, R. Pinot, J. Stephan: "Fixing by Mixing: A Recipe for Optimal
    Byzantine ML under Heterogeneity", AISTATS 2023, https://arxiv.org/abs/2302.01772.
    """
    many = len(products)
    nearest = distances(products).sort(dim=1, stable=True).indices[:, : many - f]
    return torch.zeros(many, many, dtype=torch.float64).scatter_(1, nearest, 1 / (many - f))


def buckets(many: int, seed: int) -> Tensor:
    """Means of random pairs, drawn by seed. If the number is odd, the last update stays alone.

    S. P. Karimireddy, L. He, M. Jaggi: "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022,
    https://arxiv.org/abs/2006.09365.
    """
    drawn = torch.randperm(many, generator=torch.Generator().manual_seed(seed))
    found = torch.zeros(-(-many // BUCKET), many, dtype=torch.float64)
    for row, members in zip(found, torch.split(drawn, BUCKET), strict=True):
        row[members] = 1 / len(members)
    return found


def adaptive_clipping(products: Tensor, f: int) -> Tensor:
    """Clip the 2 (f / n) (n - f) longest updates, rounded down, to the length of the next one.

    Y. Allouah, R. Guerraoui, N. Gupta, A. Jellouli, G. Rizk, J. Stephan: "Adaptive Gradient Clipping for Robust
    Federated Learning", ICLR 2025, https://arxiv.org/abs/2405.14432.
    """
    lengths, many = products.diagonal().sqrt(), len(products)
    limit = lengths.sort(descending=True).values[2 * f * (many - f) // many]
    return cut(lengths, float(limit)).diag()
