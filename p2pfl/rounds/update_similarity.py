"""Measures how similar the updates of a round are. It needs only their norms and their mean, and stores no update.

Each update g_i is what a client has added to the model that it received. The weights p_i add up to 1, and the mean is g
= sum_i p_i g_i.

`dissimilarity`       B = sqrt(sum_i p_i |g_i|^2 / |g|^2): 1 if all are the same. B-local dissimilarity, of T. Li, A. K.
                      Sahu, M. Zaheer, M. Sanjabi, A. Talwalkar, V. Smith: "Federated Optimization in Heterogeneous
                      Networks", MLSys 2020, https://arxiv.org/abs/1812.06127, definition 3.
`gradient_diversity`  sum_i |p_i g_i|^2 / |sum_i p_i g_i|^2: 1/n if n are the same, 1 if they are orthogonal. D. Yin, A.
                      Pananjady, M. Lam, D. Papailiopoulos, K. Ramchandran, P. Bartlett: "Gradient Diversity: a Key
                      Ingredient for Scalable Distributed Learning", AISTATS 2018, https://arxiv.org/abs/1706.05699,
                      definition 1.
`update_norm`         the mean of |g_i|, unweighted.
`update_distance`     sqrt(sum_i p_i |g_i - g|^2), the distance to the mean.

Deviations: the papers use gradients; here updates take their place, because these are sent. The distance is the root of
the mean square, since the mean of the distances would need a second pass over all updates.
"""

import math
from collections.abc import Callable, Iterable

import torch
from torch import Tensor

__all__ = ["Diagnosis", "diagnosed"]


class Diagnosis:
    """Measures the similarity of the updates of one round. The order in which they are added does not matter.

    >>> found = Diagnosis(lambda vector: vector)
    >>> found.add(torch.tensor([3.0, 0.0]), 1); found.add(torch.tensor([0.0, 3.0]), 1)
    >>> {name: round(value, 2) for name, value in found.metrics(torch.tensor([1.5, 1.5])).items()}
    {'dissimilarity': 1.41, 'gradient_diversity': 1.0, 'update_norm': 3.0, 'update_distance': 2.12}
    """

    def __init__(self, update: Callable[[Tensor], Tensor]) -> None:
        """`update`: converts a received vector, or a mean of these, to the difference that it makes to the model."""
        self._update = update
        self._seen: list[tuple[float, float]] = []  # squares of norms, and weights

    def add(self, vector: Tensor, weight: float) -> None:
        """Add an update. `weight` must be above 0."""
        self._seen.append((_square(self._update(vector)), weight))

    def metrics(self, mean: Tensor | None) -> dict[str, float]:
        """The measures for all added updates and their weighted mean. Undefined measures are left out."""
        if mean is None or not self._seen:
            return {}
        total = math.fsum(weight for _, weight in self._seen)
        shares = [(square, weight / total) for square, weight in self._seen]
        of_mean, of_each = _square(self._update(mean)), math.fsum(square * share for square, share in shares)
        found = {}
        if of_mean > 0:
            found["dissimilarity"] = math.sqrt(of_each / of_mean)
            found["gradient_diversity"] = math.fsum(square * share**2 for square, share in shares) / of_mean
        found["update_norm"] = math.fsum(math.sqrt(square) for square, _ in shares) / len(shares)
        found["update_distance"] = math.sqrt(max(0.0, of_each - of_mean))
        return found


def diagnosed(before: Tensor, models: Iterable[Tensor]) -> dict[str, float]:
    """The same measures for a node in a graph.

    Each received model counts as an update with equal weight: its difference to the node's own earlier model.

    So differences between nodes count as updates, too. Models that are not finite are ignored.
    """
    found, total, count = Diagnosis(lambda update: update), torch.zeros_like(before), 0
    for model in models:
        update = model - before
        if math.isfinite(_square(update)):
            found.add(update, 1.0)
            total, count = total.add_(update), count + 1
    return found.metrics(total.div_(count) if count else None)


def _square(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64)) ** 2
