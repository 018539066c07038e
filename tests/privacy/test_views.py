import numpy as np
import pytest

from p2pfl.privacy.gaussian import epsilon_of
from p2pfl.privacy.views import correlated_mu, worst_mu
from p2pfl.topology.families import build
from p2pfl.topology.mixing import laplacian


def view_mu(signal, noises):
    """mu of the node whose input enters the messages as `signal` (messages,). `noises` is (messages, draws)."""
    draws, *_ = np.linalg.lstsq(noises, signal, rcond=None)
    np.testing.assert_allclose(noises @ draws, signal, atol=1e-9)  # or some messages would show it without noise
    return float(np.linalg.norm(draws))


@pytest.mark.parametrize(
    ("family", "independent", "correlated", "eavesdropper", "neighbour", "epsilon"),
    [
        ("ring", 1, 0, 1.000000, 1.000000, 4.3772),
        ("ring", 1, 10, 0.362604, 0.400898, 1.3949),
        ("ring", 1, 100, 0.353646, 0.378210, 1.3569),
        ("ring", 0.5, 10, 0.711718, 0.767995, 2.9650),
        ("full", 1, 10, 0.355095, 0.379579, 1.3630),
        ("full", 1, 100, 0.353569, 0.377981, 1.3565),
    ],
)
def test_golden(
    family: str, independent: float, correlated: float, eavesdropper: float, neighbour: float, epsilon: float
) -> None:
    graph = build(family, 8)
    mu = correlated_mu(graph, independent, correlated)[0]
    assert mu == pytest.approx(eavesdropper, abs=5e-7)
    assert correlated_mu(graph, independent, correlated, [7])[0] == pytest.approx(neighbour, abs=5e-7)
    assert worst_mu(graph, independent, correlated, 1)[0] == pytest.approx(neighbour, abs=5e-7)
    assert epsilon_of(mu, 1e-5) == pytest.approx(epsilon, abs=5e-5)
    spectrum = np.linalg.eigvalsh(laplacian(graph))
    assert mu**2 == pytest.approx(np.mean(1 / (independent**2 + correlated**2 * spectrum)), abs=1e-9)


def test_is_the_view_of_all_draws() -> None:
    """The covariance has one draw for each node and one for each link."""
    graph = build("watts-strogatz", 9, degree=4, seed=3)
    links = [(a, b) for a in range(9) for b in graph.neighbors(a) if a < b]
    noises = np.hstack((0.7 * np.eye(9), np.zeros((9, len(links)))))
    for at, (a, b) in enumerate(links):
        noises[a, 9 + at], noises[b, 9 + at] = 3.0, -3.0
    assert correlated_mu(graph, 0.7, 3.0)[4] == pytest.approx(view_mu(np.eye(9)[4], noises), rel=1e-9)


def test_who_is_alone_has_its_own_noise_only() -> None:
    ring = build("ring", 8)
    assert worst_mu(ring, 0.5, 100.0, 2) == (2.0,) * 8
    assert correlated_mu(ring, 0.5, 100.0, [1, 7])[0] == pytest.approx(2.0)


def test_more_coalitions_than_can_be_tried_are_bounded() -> None:
    assert worst_mu(build("full", 60), 0.5, 100.0, 5) == (2.0,) * 60
