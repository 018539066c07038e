"""Privacy cost of several messages that are linear in the inputs and share Gaussian noise.

    view = signals @ inputs + noises @ z,    z ~ N(0, I), unknown to the observer

For one node, whose input changes by at most `sensitivity`, the whole view is one Gaussian mechanism with mu² =
sensitivity² m^T (N N^T)^+ m. m is the node's column of the signals. mu is infinite if some combination of messages
shows m without noise. The mu² of rounds with fresh noise add up; see gaussian.py. The same formula covers local noise,
a server's noise, and noise that cancels between neighbours:

Y. Allouah, A. Koloskova, A. El Firdoussi, M. Jaggi, R. Guerraoui: "The Privacy Power of Correlated Noise in
Decentralized Learning" (DECOR), ICML 2024, https://arxiv.org/abs/2405.01031. Deviation: mu comes from the exact
covariance, not from its bound by the algebraic connectivity.

If gossip passes on messages that contain the same draw of noise, they must be entered as one joint view: the sum of the
single messages' costs is not an upper bound.
"""

import math
from collections.abc import Collection
from itertools import combinations

import numpy as np

from p2pfl.topology.graph import Topology

__all__ = ["correlated_mu", "worst_mu"]

_MAX_WORK = 1e9  # multiplications: about a second


def correlated_mu(
    graph: Topology, independent: float, correlated: float, colluders: Collection[int] = ()
) -> dict[int, float]:
    """mu of each honest seat, for a round in which each node sends one update with its own noise and that of its links.

    `independent` and `correlated`: standard deviations, as multiples of the sensitivity. The noise of a link is added
    at one end and subtracted at the other. The observer sees all messages, and knows everything that the colluders
    know.
    """
    honest = [each for each in range(graph.n) if each not in colluders]
    covariance = independent**2 * np.eye(len(honest))
    places = {each: place for place, each in enumerate(honest)}
    for one, place in places.items():
        for other in graph.neighbors(one):
            if other in places:
                covariance[place, place] += correlated**2
                covariance[place, places[other]] -= correlated**2
    squares = np.diag(np.linalg.inv(covariance))
    return {each: math.sqrt(float(squares[place])) for each, place in places.items()}


def worst_mu(graph: Topology, independent: float, correlated: float, colluders: int) -> tuple[float, ...]:
    """The largest mu of each seat over all coalitions of `colluders` other nodes, or an upper bound of it.

    A seat that may have only colluding neighbours is protected by its independent noise alone. If there are too many
    coalitions to check, all seats are treated like this.
    """
    alone = 1 / independent
    worst = [alone if len(graph.neighbors(seat)) <= colluders else 0.0 for seat in range(graph.n)]
    if min(worst) == alone or math.comb(graph.n, colluders) * graph.n**3 > _MAX_WORK:
        return (alone,) * graph.n
    for coalition in combinations(range(graph.n), colluders):
        for seat, mu in correlated_mu(graph, independent, correlated, coalition).items():
            worst[seat] = max(worst[seat], mu)
    return tuple(worst)
