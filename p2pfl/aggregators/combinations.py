"""Robust rules that compute a weighted sum of the updates from their inner products alone.

This takes two passes over n updates x_i of any length: one for the n x n matrix of inner products <x_i, x_j>, and one
for the sum. All functions take this matrix, `products`, in float64, and return weights (n,). `f` is the number of
updates that may be malicious, and a `radius` of 0 stands for the default. Updates are differences to the model at the
start of training, so zero means no change. Among equal candidates, the first is taken.

Krum sums squared distances to the n - f - 2 nearest others, as in its paper. Some other programs use one neighbour
more, distances that are not squared, or one choice for each layer. They choose other updates in one case of six.
"""

import torch
from torch import Tensor

__all__ = [
    "bulyan_choice", "centered_clipping", "cut", "distances", "geometric_median", "krum", "krum_scores",
    "multi_krum", "norm_bound", "spectral",
]  # fmt: skip


def distances(products: Tensor) -> Tensor:
    """Squared distances between all pairs, (n, n)."""
    norms = products.diagonal()
    found = (norms[:, None] + norms[None, :] - 2 * products).clamp_(min=0)
    return found.fill_diagonal_(0)


def krum_scores(squares: Tensor, f: int) -> Tensor:
    """For each update, the sum of squared distances to the n - f - 2 nearest others, or to one if that is below 1."""
    nearest = squares.sort(dim=1).values[:, 1:]  # the first is the distance to itself
    return nearest[:, : max(1, len(squares) - f - 2)].sum(dim=1)


def _lowest(scores: Tensor, many: int) -> Tensor:
    """Indices of the lowest scores, the first among equals."""
    return scores.sort(stable=True).indices[:many]


def _mean_of(chosen: Tensor, many: int) -> Tensor:
    weights = torch.zeros(many, dtype=torch.float64)
    weights[chosen] = 1 / len(chosen)
    return weights


def krum(products: Tensor, f: int, radius: float = 0.0) -> Tensor:
    """The update that is closest to its neighbours.

    P. Blanchard, E. M. El Mhamdi, R. Guerraoui, J. Stainer: "Machine Learning with Adversaries: Byzantine Tolerant
    Gradient Descent", NeurIPS 2017, https://arxiv.org/abs/1703.02757.
    """
    return _mean_of(_lowest(krum_scores(distances(products), f), 1), len(products))


def multi_krum(products: Tensor, f: int, radius: float = 0.0) -> Tensor:
    """The mean of the n - f updates with the best scores of `krum`."""
    many = len(products)
    return _mean_of(_lowest(krum_scores(distances(products), f), many - f), many)


def bulyan_choice(products: Tensor, f: int) -> Tensor:
    """Indices of the n - 2f updates that Bulyan uses, (n - 2f,): Krum's winners, chosen one after the other.

    E. M. El Mhamdi, R. Guerraoui, S. Rouault: "The Hidden Vulnerability of Distributed Learning in Byzantium", ICML
    2018, https://arxiv.org/abs/1802.07927.
    """
    squares, left = distances(products), torch.arange(len(products))
    chosen = []
    for _ in range(len(products) - 2 * f):
        best = int(krum_scores(squares[left][:, left], f).argmin())
        chosen.append(int(left[best]))
        left = torch.cat([left[:best], left[best + 1 :]])
    return torch.tensor(chosen)


def spectral(products: Tensor, f: int, radius: float = 0.0) -> Tensor:
    """The mean after removing the f updates that deviate most along the main direction of variation.

    V. Shejwalkar, A. Houmansadr: "Manipulating the Byzantine: Optimizing Model Poisoning Attacks and Defenses for
    Federated Learning", NDSS 2021 (there: divide and conquer). Deviations: all coordinates are used instead of several
    random samples, because inner products cost no more. The worst update is removed first and the direction is computed
    again, because others may hide behind it.
    """
    left = torch.arange(len(products))
    for _ in range(f):
        away = torch.eye(len(left), dtype=torch.float64) - 1 / len(left)
        _, vectors = torch.linalg.eigh(away @ products[left][:, left] @ away)
        furthest = int(vectors[:, -1].abs().argmax())
        left = torch.cat([left[:furthest], left[furthest + 1 :]])
    return _mean_of(left, len(products))


def geometric_median(
    products: Tensor, f: int, radius: float = 0.0, *, smoothing: float = 1e-6, steps: int = 200
) -> Tensor:
    """The point with the smallest sum of distances to all updates, by Weiszfeld's algorithm from zero.

    K. Pillutla, S. M. Kakade, Z. Harchaoui: "Robust Aggregation for Federated Learning", IEEE Transactions on Signal
    Processing 2022, https://arxiv.org/abs/1912.13445. Smaller distances than `smoothing` count as `smoothing`.
    """
    weights = torch.zeros(len(products), dtype=torch.float64)
    for _ in range(steps):
        closeness = 1 / _away(products, weights).clamp_(min=smoothing)
        before, weights = weights, closeness / closeness.sum()
        if torch.equal(before, weights):
            break
    return weights


def centered_clipping(products: Tensor, f: int, radius: float = 0.0, *, steps: int = 5) -> Tensor:
    """Take `steps` steps from zero, each along the mean of all differences, clipped to length `radius`.

    S. P. Karimireddy, L. He, M. Jaggi: "Learning from History for Byzantine Robust Optimization", ICML 2021,
    https://arxiv.org/abs/2012.10333. Deviation: the default radius is the median of the distances in each step.
    """
    many = len(products)
    weights = torch.zeros(many, dtype=torch.float64)
    for _ in range(steps):
        kept = _kept(_away(products, weights), radius) / many
        weights = weights * (1 - kept.sum()) + kept
    return weights


def norm_bound(products: Tensor, f: int, radius: float = 0.0) -> Tensor:
    """The mean of all updates, after clipping longer ones to length `radius`.

    Z. Sun, P. Kairouz, A. T. Suresh, H. B. McMahan: "Can You Really Backdoor Federated Learning?", 2019,
    https://arxiv.org/abs/1911.07963. The default radius is the median of the norms.
    """
    return _kept(products.diagonal().sqrt(), radius) / len(products)


def _away(products: Tensor, weights: Tensor) -> Tensor:
    """The distance of each update from the weighted sum."""
    sums = products @ weights
    return (products.diagonal() - 2 * sums + weights @ sums).clamp_(min=0).sqrt_()


def _kept(lengths: Tensor, radius: float) -> Tensor:
    """The share of each length that is left after clipping to the radius, by default the median."""
    return cut(lengths, radius or float(lengths.quantile(0.5)))


def cut(lengths: Tensor, limit: float) -> Tensor:
    """Factors that shorten lengths above the limit to the limit."""
    return torch.where(lengths > limit, limit / lengths, 1.0)
