"""Mixing matrices of topologies, and their spectral properties, which show how fast a network agrees.

W[i, j] is the weight that seat i gives to the model from seat j, so one round is `x = W @ x`. For symmetric topologies,
W is doubly stochastic and keeps the mean, with every rule except "uniform".
"""

import math
import warnings
from collections.abc import Callable, Mapping
from functools import reduce

import numpy as np
import numpy.typing as npt

from p2pfl.errors import ConfigError, unknown
from p2pfl.topology.graph import Topology
from p2pfl.topology.schedule import Schedule
from p2pfl.topology.weights import metropolis_weights, push_sum_share, topology_weights, uniform_weights

__all__ = [
    "Matrix", "best_constant", "consensus_distance", "expected_contraction", "keeps_mean", "laplacian",
    "mixing_matrix", "rounds_to", "schedule_rounds", "schedule_sigma", "sigma_2", "spectral_gap",
]  # fmt: skip

Matrix = npt.NDArray[np.float64]
"""A matrix with a row and a column for each seat."""


def mixing_matrix(topology: Topology, rule: str = "default") -> Matrix:
    """The n × n mixing matrix of a rule.

    "default" uses the weights that the family prescribes, or else Metropolis, or push-sum for directed topologies. The
    others are "metropolis", "lazy" (half of Metropolis), "max-degree", "best-constant", "uniform" (warns if it is
    biased) and "push-sum" (columns sum to one: divide by the weights that are sent along). Raises ConfigError for an
    unknown rule, and for a rule that needs two-way links on a topology without them.
    """
    if rule not in _RULES:
        raise unknown("mixing rule", rule, _RULES)
    return _RULES[rule](topology)


def _matrix(topology: Topology, row: Callable[[int], Mapping[int, float]]) -> Matrix:
    matrix = np.zeros((topology.n, topology.n))
    for seat in range(topology.n):
        for other, weight in row(seat).items():
            matrix[seat, other] = weight
    np.fill_diagonal(matrix, 1 - matrix.sum(1))
    return matrix


def _two_way(topology: Topology) -> Topology:
    if not topology.is_symmetric:
        raise ConfigError(
            f"topology {topology.family!r} has one-way links, for which this rule is biased; use push-sum"
        )
    return topology


def _metropolis(topology: Topology, *, lazy: bool = False) -> Matrix:
    degrees = [_two_way(topology).degree(seat) for seat in range(topology.n)]

    def row(seat: int) -> dict[int, float]:
        return metropolis_weights(degrees[seat], {j: degrees[j] for j in topology.neighbors(seat)}, lazy=lazy)

    return _matrix(topology, row)


def _constant(topology: Topology, weight: float) -> Matrix:
    return _matrix(_two_way(topology), lambda seat: dict.fromkeys(topology.neighbors(seat), weight))


def _uniform(topology: Topology) -> Matrix:
    if len({len(topology.senders(seat)) for seat in range(topology.n)}) > 1:
        warnings.warn(
            f"uniform weights on {topology.family!r} give a mean weighted by degree + 1, because the degrees differ; "
            "use metropolis weights",
            stacklevel=3,
        )
    return _matrix(topology, lambda seat: uniform_weights(topology.senders(seat)))


def _push_sum(topology: Topology) -> Matrix:
    matrix = np.zeros((topology.n, topology.n))
    for seat in range(topology.n):
        matrix[[seat, *topology.neighbors(seat)], seat] = push_sum_share(topology.degree(seat))
    return matrix


def _received(topology: Topology) -> Matrix:
    return _matrix(topology, lambda seat: topology_weights(topology, seat))


_RULES: dict[str, Callable[[Topology], Matrix]] = {
    "default": lambda topology: _received(topology) if topology.is_symmetric else _push_sum(topology),
    "metropolis": _metropolis,
    "lazy": lambda topology: _metropolis(topology, lazy=True),
    "max-degree": lambda topology: _constant(topology, 1 / (1 + max(map(len, topology.adjacency)))),
    "best-constant": lambda topology: _constant(topology, best_constant(topology)),
    "uniform": _uniform,
    "push-sum": _push_sum,
}


def keeps_mean(topology: Topology) -> bool:
    """Whether plain averaging keeps the mean. On one-way links, it does if all seats send and receive equally many."""
    given = np.ones(topology.n)  # total weight of each seat's model over all seats
    for seat in range(topology.n):
        for other, weight in topology_weights(topology, seat).items():
            given[seat] -= weight
            given[other] += weight
    return bool(np.allclose(given, 1))


def laplacian(topology: Topology) -> Matrix:
    """The Laplacian matrix: degrees on the diagonal, -1 at every edge."""
    matrix = np.zeros((topology.n, topology.n))
    for a, b in _two_way(topology).edges:
        matrix[a, b] = matrix[b, a] = -1
    np.fill_diagonal(matrix, -matrix.sum(1))
    return matrix


def best_constant(topology: Topology) -> float:
    """The best single weight for all links: 2 / (λ2 + λn) of the Laplacian (Xiao, Boyd 2004)."""
    if topology.n == 1:
        return 0.0
    values = np.linalg.eigvalsh(laplacian(topology))
    return float(2 / (values[1] + values[-1]))


def sigma_2(matrix: Matrix) -> float:
    """The worst factor by which differences shrink in one round: ‖W - J‖2, where all entries of J are 1 / n.

    If W is not doubly stochastic, this is not a bound. Then the result is the second largest |eigenvalue|, the rate in
    the long run.
    """
    n = len(matrix)
    if n == 1:
        return 0.0
    if np.allclose(matrix.sum(0), 1) and np.allclose(matrix.sum(1), 1):
        return _clean(float(np.linalg.norm(matrix - 1 / n, 2)))
    return _clean(float(np.sort(np.abs(np.linalg.eigvals(matrix)))[-2]))


def _clean(sigma: float) -> float:
    """Replace values that differ from 0 or 1 only by rounding errors, which would add up over many rounds."""
    if sigma < 1e-9:
        return 0.0
    return 1.0 if sigma > 1 - 1e-12 else sigma


def spectral_gap(matrix: Matrix) -> float:
    """1 - σ2: from 0 (never agrees) to 1 (agrees in one round)."""
    return 1 - sigma_2(matrix)


def rounds_to(sigma: float, target: float = 1e-3) -> float:
    """The number of rounds until differences have shrunk by the factor `target`; infinite if they never do.

    >>> rounds_to(0.5), rounds_to(0.0), rounds_to(1.0)
    (10, 1, inf)
    """
    if sigma <= 0:
        return 1
    if sigma >= 1:
        return math.inf
    return max(1, math.ceil(math.log(target) / math.log(sigma)))


def schedule_sigma(schedule: Schedule, *, samples: int = 200) -> float:
    """The average factor by which differences shrink per round.

    Periodic schedule: the product over a period, to the power 1 / period (0 if the result is exact). Random schedule:
    the square root of `expected_contraction`, over `samples` rounds.
    """
    if schedule.period is None:
        return _clean(math.sqrt(expected_contraction(schedule, samples=samples)))
    if schedule.period == 1:
        return sigma_2(mixing_matrix(schedule.at(0)))
    product = reduce(lambda done, t: mixing_matrix(schedule.at(t)) @ done, range(schedule.period), np.eye(schedule.n))
    return _clean(sigma_2(product) ** (1 / schedule.period))


def schedule_rounds(schedule: Schedule, target: float = 1e-3, *, samples: int = 200) -> float:
    """The number of rounds until differences have shrunk by the factor `target`.

    This is the worst case, or the expected value for a random schedule.
    """
    if schedule.period is None or schedule.period == 1:
        return rounds_to(schedule_sigma(schedule, samples=samples), target)
    product = np.eye(schedule.n)
    for done in range(1, 20 * schedule.period + 1):
        product = mixing_matrix(schedule.at(done - 1)) @ product
        if sigma_2(product) <= target:
            return done
    return rounds_to(schedule_sigma(schedule), target)


def expected_contraction(schedule: Schedule, *, samples: int = 200) -> float:
    """The worst factor by which E Σ‖x - mean‖² shrinks per round, over the first `samples` rounds: λ2 of E[WᵀW].

    With one-way links, receivers compute the plain average, so the mean changes. Then the spread around the new mean
    counts: the largest eigenvalue of E[Wᵀ(I - J)W].
    """
    return float(np.linalg.eigvalsh(_expected_square(schedule, samples))[-1])


def _expected_square(schedule: Schedule, samples: int) -> Matrix:
    total = np.zeros((schedule.n, schedule.n))
    for t in range(samples):
        matrix = _received(schedule.at(t))
        centred = matrix - matrix.mean(0)
        centred -= centred.mean(1, keepdims=True)  # the part that all seats share does not count, before or after
        total += centred.T @ centred
    return total / samples


def consensus_distance(values: npt.ArrayLike) -> float:
    """Ξ² = (1 / n) Σ ‖x_i - mean‖² of n × d values: the consensus distance between the nodes."""
    table = np.atleast_2d(np.asarray(values, dtype=np.float64).T).T
    return float(((table - table.mean(0)) ** 2).sum() / len(table))
