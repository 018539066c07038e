"""Property inference: finds out whether the examples behind an update have a property unrelated to the model's task.

L. Melis, C. Song, E. De Cristofaro, V. Shmatikov: "Exploiting Unintended Feature Leakage in Collaborative Learning",
S&P 2019, https://arxiv.org/abs/1805.04049, the passive attack, which changes nothing. The attacker makes updates from
its own examples, with and without the property, and trains a classifier on them. Deviation: the classifier is ridge
regression in closed form, on updates of length one, instead of a random forest.
"""

import torch
from torch import Tensor

__all__ = ["property_scores"]


def property_scores(seen: Tensor, having: Tensor, lacking: Tensor, ridge: float = 0.1) -> Tensor:
    """A score for each update in `seen`, (updates,): above 0 if it is more like one with the property.

    All arguments are (updates, numel). `having` and `lacking` are the attacker's own updates. Needs one kernel matrix
    of them.

    >>> ours = torch.tensor([[1.0, 0.1], [0.9, -0.2]])
    >>> property_scores(torch.tensor([[2.0, 0.0], [-3.0, 0.0]]), ours, -ours).sign()
    tensor([ 1., -1.], dtype=torch.float64)
    """
    own = torch.cat([having, lacking]).double()
    own = own / own.norm(dim=1, keepdim=True)
    center = own.mean(0)
    targets = torch.cat([torch.ones(len(having)), -torch.ones(len(lacking))]).double()
    kernel = (own - center) @ (own - center).T
    duals = torch.linalg.solve(kernel + ridge * torch.eye(len(own)), targets)
    given = seen.double() / seen.double().norm(dim=1, keepdim=True)
    scores: Tensor = (given - center) @ (own - center).T @ duals
    return scores
