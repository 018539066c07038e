"""Finds out whether sums reveal single vectors, which curious nodes in gossip could compute by linear algebra.

A node that receives only the weighted sum of its neighbourhood still learns a linear equation in each round. Nodes that
combine their equations can solve them. The sum of a single neighbour is its vector, and two sums that differ in one
node reveal that node. A coalition knows its own terms. The rest of its equations are rows of weights over the other
nodes. A node u is exposed if and only if the unit vector e_u lies in the space of these rows.

Over several rounds, the rows refer to one vector for each node, in two ways: as if models did not change between the
rounds; and as if they were only mixed and nobody trained, so that all follow from the first ones. Training adds further
unknowns. If single models are seen and only mixed, one node of a ring can solve for all others; see
attacks/reconstruction.py. A. El Mrini, E. Cyffers, A. Bellet: "Privacy Attacks in Decentralized Learning", ICML
2024, https://arxiv.org/abs/2402.10001.

A node that is not exposed cannot be computed exactly. No more than this is promised: the sum of two similar nodes
reveals either of them well. Noise protects against that.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np
import numpy.typing as npt

from p2pfl.errors import require
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["Exposure", "View", "audit", "mixed", "refuse_exposure", "sums", "view", "without"]

Weights = npt.NDArray[np.float64]
"""Mixing weights (n, n): row i has the weights with which node i mixes all vectors."""
_NEGLIGIBLE = 1e-9
_MAX_COALITIONS = 50_000


@dataclass(frozen=True, slots=True)
class View:
    """The result for a coalition: its number of independent equations, and the nodes that it can solve for."""

    rank: int
    exposed: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Exposure:
    """A node that a coalition can solve for, from the sums of `rounds` rounds, the first of which is `round`."""

    node: int
    coalition: tuple[int, ...]
    round: int
    rounds: int

    def __str__(self) -> str:
        who = " and ".join(map(str, self.coalition))
        there = f"round {self.round}" if self.rounds == 1 else f"rounds {self.round} to {self.round + self.rounds - 1}"
        return f"node {self.node} is exposed to {who} by the sums of {there}"


def view(rows: Weights, coalition: Collection[int]) -> View:
    """The nodes that a coalition can solve for if it sees the values of `rows` (m, n) and knows its own vectors.

    >>> view(np.array([[0.5, 0.25, 0.25, 0.0], [0.5, 0.25, 0.0, 0.25]]), [0])
    View(rank=2, exposed=())
    >>> view(np.array([[0.5, 0.25, 0.25, 0.0], [0.5, 0.25, 0.0, 0.25]]), [0, 1])
    View(rank=2, exposed=(2, 3))
    """
    others = np.array(rows, dtype=np.float64)
    others[:, list(coalition)] = 0.0
    _, sizes, directions = np.linalg.svd(others, full_matrices=False)
    rank = int(np.count_nonzero(sizes > _NEGLIGIBLE * sizes.max(initial=0.0)))
    within = np.square(directions[:rank]).sum(axis=0)  # squared length of each e_u's projection onto the row space
    return View(rank, tuple(int(node) for node in np.flatnonzero(within > 1 - _NEGLIGIBLE)))


def sums(rounds: Sequence[Weights], coalition: Collection[int]) -> Weights:
    """The rows that a coalition sees if each node receives only the sum of its neighbourhood."""
    return np.concatenate([weights[sorted(coalition)] for weights in rounds])


def mixed(rounds: Sequence[Weights]) -> list[Weights]:
    """The weights of each round over the vectors of the first round, if nobody trains in between."""
    found, since = [], np.eye(len(rounds[0]))
    for weights in rounds:
        since = weights @ since
        found.append(since)
    return found


def without(weights: Weights, absent: Collection[int]) -> Weights:
    """The weights among the other nodes, each of which gives the weights of absent ones to its own vector."""
    there = [node for node in range(len(weights)) if node not in absent]
    left = weights[np.ix_(there, there)]
    return np.asarray(left + np.diag(1 - left.sum(axis=1)))


def audit(plan: Sequence[Weights], colluding: int, rounds: int = 1) -> Exposure | None:
    """The first node that `colluding` or fewer others can solve for, from `rounds` consecutive sums, if there is one.

    `plan`: the weights of each round, or of a single one if all are the same. Every coalition is checked: with n nodes,
    n choose `colluding`. Smaller coalitions come first, so the result is a smallest one; larger coalitions can solve
    for the same nodes.
    """
    span = min(rounds, len(plan))
    for size in range(1, colluding + 1):
        for start in range(len(plan) - span + 1):
            window = plan[start : start + span]
            for still_or_mixed in (window, mixed(window))[:span]:  # in a single round, both are the same
                for coalition in combinations(range(len(plan[0])), size):
                    found = view(sums(still_or_mixed, coalition), coalition).exposed
                    if found:
                        return Exposure(found[0], coalition, start, span)
    return None


def refuse_exposure(plan: Sequence[Weights], colluding: int, rounds: int = 1) -> None:
    """Raise ConfigError unless sums hide each node from `colluding` others, and each sum has at least three neighbours.

    Also raises it if there are too many coalitions to check in a few seconds.
    """
    require(colluding >= 1, f"the number of colluding nodes is {colluding}; it must be at least 1")
    for round, weights in enumerate(plan):
        for node, row in enumerate(weights):
            others = int(np.count_nonzero(row)) - int(row[node] != 0)
            require(
                others >= FEWEST_MASKED,
                f"node {node} has {others} neighbours in round {round}, but a sum needs at least {FEWEST_MASKED} "
                "to hide anything; choose a topology with more links",
            )
    windows = len(plan) - min(rounds, len(plan)) + 1
    coalitions = windows * sum(math.comb(len(plan[0]), size) for size in range(1, colluding + 1))
    require(
        coalitions <= _MAX_COALITIONS,
        f"{colluding} colluding nodes make {coalitions} coalitions in all rounds, but at most "
        f"{_MAX_COALITIONS} can be checked; lower the number of colluding nodes, or use fewer nodes",
    )
    found = audit(plan, colluding, rounds)
    require(
        found is None,
        f"{found}; choose a topology with more links or other links, such as 'full' or 'regular', "
        "or lower course.secagg.colluders or course.secagg.window",
    )
