"""Reconstructs all nodes' inputs from the messages that one node of a gossip network receives.

While nodes only mix, x(t) = W^t x(0), all messages are linear in the inputs, with weights that everybody knows. A. El
Mrini, E. Cyffers, A. Bellet: "Privacy Attacks in Decentralized Learning", ICML 2024, https://arxiv.org/abs/2402.10001,
the attack on gossip averaging: solve this linear system. Noise prevents it.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.topology.graph import Topology
from p2pfl.topology.mixing import Matrix, mixing_matrix

__all__ = ["Solved", "solve", "view"]

_TOLERANCE = 1e-6


def view(graph: Topology, seat: int, rounds: int, rule: str = "default", *, summed: bool = False) -> Matrix:
    """The weights of all inputs in the values that a seat knows: its own input, then its neighbours' messages by round.

    Neighbours are in the order of their seats, and send their inputs in the first round. (1 + rounds * degree, n).
    `summed`: the seat receives only the neighbours' weighted sum. (1 + rounds, n).
    """
    mixing, power = mixing_matrix(graph, rule), np.eye(graph.n)
    rows, senders = [power[[seat]]], list(graph.senders(seat))
    for _ in range(rounds):
        rows.append(mixing[[seat]][:, senders] @ power[senders] if summed else power[senders])
        power = mixing @ power
    return np.concatenate(rows)


class Solved(NamedTuple):
    """The solution for all inputs."""

    inputs: Matrix
    """(n, ...): the solution with the smallest norm, if it is not unique."""
    known: frozenset[int]
    """The seats whose inputs are determined, including the observer's."""
    rank: int
    """The number of independent combinations of inputs that are known."""


def solve(weights: Matrix, messages: Matrix) -> Solved:
    """Solve `messages` (messages, ...) = `weights` (messages, n) times inputs (n, ...), with weights from `view`.

    By least squares, which is exact without noise. With noise, the error does not limit what can be learned; see
    privacy/views.py.
    """
    found, _, rank, _ = np.linalg.lstsq(weights, messages.reshape(len(messages), -1), rcond=_TOLERANCE)
    shown = np.linalg.pinv(weights, rcond=_TOLERANCE) @ weights  # a projection: 1 where an input is determined
    known = frozenset(np.flatnonzero(np.diag(shown) > 1 - _TOLERANCE).tolist())
    inputs = found.astype(np.float64, copy=False).reshape(weights.shape[1], *messages.shape[1:])
    return Solved(inputs, known, int(rank))
