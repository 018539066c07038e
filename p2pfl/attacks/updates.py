"""Harmful updates that attackers make from other updates. Some of them look inconspicuous.

The updates are the rows of a table (clients, numbers), float64: the change of the model by each client. The result,
(numbers,), is the update that every attacker sends. Functions that need few updates also work with one.
"""

import math

import torch
from torch import Tensor

__all__ = ["alie", "fang_krum", "fang_trim", "gaussian", "ipm", "mimic", "min_max", "min_sum"]

_HALVINGS = 40


def gaussian(updates: Tensor, strength: float, draw: torch.Generator) -> Tensor:
    """Random noise that is `strength` times as long as the mean update.

    As in P. Blanchard et al.: "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent", NIPS 2017,
    https://arxiv.org/abs/1703.02757. Deviation: there its size is fixed, not in proportion.
    """
    mean = updates.mean(0)
    noise = torch.randn(mean.shape, dtype=mean.dtype, generator=draw)
    return noise.mul_(strength * _length(mean) / _length(noise))


def ipm(updates: Tensor, epsilon: float) -> Tensor:
    """Inner product manipulation: the opposite of the mean. With a large epsilon, the average moves backwards.

    C. Xie, O. Koyejo, I. Gupta: "Fall of Empires: Breaking Byzantine-tolerant SGD by Inner Product Manipulation", UAI
    2019, https://arxiv.org/abs/1903.03936. With a single update, this is a sign flip.

    >>> ipm(torch.tensor([[1.0, 2.0], [3.0, 2.0]]), 0.5)
    tensor([-1., -1.])
    """
    return updates.mean(0) * -epsilon


def alie(updates: Tensor, z: float) -> Tensor:
    """A little is enough: moves each coordinate from the mean only as far as some honest clients are.

    G. Baruch, M. Baruch, Y. Goldberg: "A Little Is Enough: Circumventing Defenses For Distributed Learning",
    NeurIPS 2019, https://arxiv.org/abs/1902.06156.
    """
    return updates.mean(0) + z * updates.std(0)


def min_max(updates: Tensor, away: Tensor | None = None) -> Tensor:
    """The update furthest from the mean that is no further from any update than two of these are from each other.

    V. Shejwalkar, A. Houmansadr: "Manipulating the Byzantine: Optimizing Model Poisoning Attacks and Defenses for
    Federated Learning", NDSS 2021, https://www.ndss-symposium.org/ndss-paper/manipulating-the-byzantine/. `away`: the
    direction; by default against the standard deviation of each coordinate. Deviation: the distance is computed, not
    searched for.
    """
    mean, away = updates.mean(0), _unit(-updates.std(0) if away is None else away)
    gaps = mean - updates
    room = _squared_distances(updates).max() - gaps.square().sum(1)
    along = gaps @ away
    return mean + away * ((along.square() + room).clamp(min=0).sqrt() - along).min()  # rounding may make it negative


def min_sum(updates: Tensor, away: Tensor | None = None) -> Tensor:
    """The update furthest from the mean whose sum of squared distances to all updates is at most that of any update.

    See `min_max`. This is as far as the nearest update is. Deviation: the paper allows the largest such sum. Its
    authors' code, which is followed here, allows the smallest.
    """
    mean, away = updates.mean(0), _unit(-updates.std(0) if away is None else away)
    return mean + away * _length(updates - mean).min()


def _unit(direction: Tensor) -> Tensor:
    """The direction with length 1. If all updates agree, there is none, and the result is zero."""
    length = _length(direction)
    return direction / length if length > 0 else direction


def _length(vectors: Tensor) -> Tensor:
    """The length of a vector, or of each row."""
    found: Tensor = torch.linalg.vector_norm(vectors, dim=-1)
    return found


def _squared_distances(updates: Tensor) -> Tensor:
    """Squared distances between all updates. Not from inner products, which would lose small differences."""
    return torch.cdist(updates, updates, compute_mode="donot_use_mm_for_euclid_dist").square()


def mimic(updates: Tensor) -> Tensor:
    """The update of one honest client, always the same one. With unlike data, this client then has too much weight.

    S. P. Karimireddy, L. He, M. Jaggi: "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022,
    https://arxiv.org/abs/2006.09365. Deviation: it is the first client, not the one that differs most in the first
    rounds.
    """
    return updates[0]


def fang_krum(updates: Tensor, attackers: int) -> Tensor:
    """The update furthest against the signs of the mean that Krum still chooses, if all attackers send it.

    `updates`: those of all honest clients. If Krum never chooses it, the result is almost zero. For the paper see
    `fang_trim`; there, all attackers but one send slightly different updates.
    """
    honest, size = updates.shape
    nearest = honest - 2  # number of distances in a Krum score, with any number of attackers
    between, against = _squared_distances(updates), -updates.mean(0).sign()
    reach = (_length(updates).max() + between.max().sqrt()) / math.sqrt(size)
    for _ in range(_HALVINGS):
        away = (updates - against * reach).square().sum(1)
        alike = away.new_zeros(attackers - 1)  # the distances of attackers to each other
        score = torch.cat([alike, away]).sort().values[:nearest].sum()
        others = torch.cat([between, away[:, None].expand(-1, attackers)], dim=1).sort(1).values
        if score < others[:, 1 : nearest + 1].sum(1).min():  # the first is the distance to itself
            break
        reach /= 2
    return against * reach


def fang_trim(updates: Tensor, beyond: float) -> Tensor:
    """Each coordinate against the sign of the mean, and beyond all others by the factor `beyond`, at least 1.

    M. Fang, X. Cao, J. Jia, N. Z. Gong: "Local Model Poisoning Attacks to Byzantine-Robust Federated Learning", USENIX
    Security 2020, https://arxiv.org/abs/1911.11815, against the trimmed mean and the median. Deviations: it works on
    updates, not on models, and uses the largest distance that the paper's attackers draw at random.
    """
    low, high = updates.amin(0), updates.amax(0)
    above = torch.where(high > 0, high * beyond, high / beyond)
    below = torch.where(low < 0, low * beyond, low / beyond)
    return torch.where(updates.mean(0) > 0, below, above)
