"""Mixing weights: how much a node gives to the models of its neighbors. They depend only on data from neighbors.

A row is a dict with the weights of the *others*. The node's own weight is always the rest (`own_weight`). So a row
always sums to one, even if messages are missing: their weights go to the node's own model.
"""

import math
from collections.abc import Collection, Hashable, Mapping
from typing import Literal

from p2pfl.topology.graph import Topology

__all__ = [
    "Missing", "metropolis_weights", "own_weight", "push_sum_share", "received_weights",
    "topology_weights", "uniform_weights",
]  # fmt: skip

Missing = Literal["self", "renormalise"]
"""The use of the weight of missing messages; see `received_weights`."""


def own_weight[Key: Hashable](row: Mapping[Key, float]) -> float:
    """The node's own weight: the rest of the row.

    >>> own_weight({"ann": 0.25, "bob": 0.25})
    0.5
    """
    return 1.0 - math.fsum(row.values())


def metropolis_weights[Key: Hashable](
    own_degree: int, degrees: Mapping[Key, int], *, lazy: bool = False
) -> dict[Key, float]:
    """Metropolis-Hastings weights: 1 / (1 + the larger of the two degrees).

    Both ends of a link use the same weight, so the mean is kept. `lazy` halves the weights, which makes all eigenvalues
    non-negative (D² needs this).

    L. Xiao, S. Boyd, S.-J. Kim: "Distributed average consensus with least-mean-square deviation", JPDC 67 (2007).

    >>> metropolis_weights(2, {"ann": 3, "bob": 1})
    {'ann': 0.25, 'bob': 0.3333333333333333}
    """
    share = 0.5 if lazy else 1.0
    return {other: share / (1 + max(own_degree, degree)) for other, degree in degrees.items()}


def uniform_weights[Key: Hashable](neighbors: Collection[Key]) -> dict[Key, float]:
    """Equal weights for the node and all its neighbors.

    This keeps the mean only if all degrees are equal. Otherwise, the result is a mean weighted by degree + 1. See
    `metropolis_weights`.
    """
    return dict.fromkeys(neighbors, 1 / (1 + len(neighbors)))


def push_sum_share(out_degree: int) -> float:
    """The share of its value and its weight that a sender gives to each receiver, and keeps, on a directed graph.

    D. Kempe, A. Dobra, J. Gehrke: "Gossip-based computation of aggregate information", FOCS 2003.
    """
    return 1 / (1 + out_degree)


def received_weights[Key: Hashable](
    row: Mapping[Key, float], received: Collection[Key], missing: Missing = "self"
) -> dict[Key, float]:
    """The row for a round in which only the models of the neighbors in `received` arrived.

    "self" gives the missing weight to the node's own model, which keeps the mean if both ends of a link are affected.
    "renormalise" scales the others up, which is faster but does not keep the mean.

    >>> row = {"ann": 0.25, "bob": 0.25}
    >>> received_weights(row, {"ann"})
    {'ann': 0.25}
    >>> received_weights(row, {"ann"}, "renormalise")
    {'ann': 0.3333333333333333}
    """
    heard = {other: weight for other, weight in row.items() if other in received}
    if missing == "self":
        return heard
    total = max(own_weight(row), 0.0) + math.fsum(heard.values())  # the node's own weight may be negative in MATCHA
    # Without any weights to scale, the node keeps its own model.
    return {other: weight / total for other, weight in heard.items()} if heard else {}


def topology_weights(topology: Topology, seat: int) -> dict[int, float]:
    """The row of a seat if the whole graph is known: the weights that the family prescribes, or else Metropolis.

    On a directed graph, it is the plain average of all models that arrive.
    """
    if topology.rows:
        return dict(zip(topology.neighbors(seat), topology.rows[seat], strict=True))
    if not topology.is_symmetric:
        return uniform_weights(topology.senders(seat))
    return metropolis_weights(
        topology.degree(seat), {other: topology.degree(other) for other in topology.neighbors(seat)}
    )
