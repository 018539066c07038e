"""Blocks that step separately reach scikit-learn's coefficients, and the objective never rises."""

from itertools import pairwise

import numpy as np
import pytest

from p2pfl.learn.columns.block_logistic import Block, Coefficients, Floats, momentum, sigmoid
from p2pfl.learn.columns.joint_metrics import joint_metrics

pytest.importorskip("sklearn", reason="pip install scikit-learn")


def columns() -> tuple[Floats, Floats]:
    from sklearn.datasets import load_breast_cancer

    x, y = load_breast_cancer(return_X_y=True)
    return (x - x.mean(0)) / x.std(0), y.astype(float)


def descend(parts: list[Floats], y: Floats, rounds: int, *, carried: bool = True) -> tuple[list[Floats], list[float]]:
    """The coefficients of each block, the last of them the intercept, and the objective after each round."""
    parts = [*parts[:-1], np.c_[parts[-1], np.ones(len(y))]]
    blocks = [Block.of(x, 1.0, len(parts), intercept=x is parts[-1]) for x in parts]
    at = [Coefficients.zeros(x.shape[1]) for x in parts]
    found = []
    for round in range(rounds):
        residual = sigmoid(sum(x @ each.ahead for x, each in zip(parts, at, strict=True))) - y
        ahead = momentum(round, rounds) if carried else 0.0
        at = [block.step(each, x.T @ residual, ahead) for x, each, block in zip(parts, at, blocks, strict=True)]
        z = sum(x @ each.settled for x, each in zip(parts, at, strict=True))
        pulls = sum(float(block.penalty @ each.settled**2) / 2 for block, each in zip(blocks, at, strict=True))
        found.append(joint_metrics(z, y, 2)["loss"] * len(y) + pulls)
    return [each.ahead for each in at], found


@pytest.mark.slow
def test_three_blocks_find_what_one_regression_finds() -> None:
    from sklearn.linear_model import LogisticRegression

    x, y = columns()
    apart, _ = descend([x[:, :10], x[:, 10:20], x[:, 20:]], y, 4000)
    joint = LogisticRegression(tol=1e-12, max_iter=100_000).fit(x, y)
    np.testing.assert_allclose(np.concatenate(apart), [*joint.coef_[0], joint.intercept_[0]], atol=2e-3)


@pytest.mark.slow
def test_steps_never_go_up_and_momentum_pays() -> None:
    x, y = columns()
    parts = [x[:, :10], x[:, 10:20], x[:, 20:]]
    _, plain = descend(parts, y, 40, carried=False)
    assert all(later <= before for before, later in pairwise(plain))
    assert descend(parts, y, 40)[1][-1] < 0.85 * plain[-1]


def test_columns_that_say_nothing_do_no_harm() -> None:
    x = np.array([[1.0, 0.0], [2.0, 0.0]])
    assert np.isfinite(Block.of(x, 0.0, 2).step(Coefficients.zeros(2), np.array([1.0, 0.0]), 0.5).ahead).all()


def test_figures_are_those_of_scikit_learn() -> None:
    from sklearn.metrics import accuracy_score, log_loss, roc_auc_score

    rng = np.random.default_rng(0)
    z, y = rng.integers(-5, 6, 200) / 2, rng.integers(0, 2, 200).astype(float)
    found = joint_metrics(z, y, 2)
    assert found["auc"] == pytest.approx(roc_auc_score(y, z))
    assert found["accuracy"] == accuracy_score(y, z > 0)
    assert found["loss"] == pytest.approx(log_loss(y, sigmoid(z)))
    assert "auc" not in joint_metrics(z, np.ones(200), 2)
