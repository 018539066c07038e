"""The metrics of a model whose parts belong to several parties."""

import numpy as np

from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.tree_objectives import TreeObjective
from p2pfl.learn.metrics.definitions import METRICS

__all__ = ["joint_metrics"]


def joint_metrics(scores: Floats, y: Floats, classes: int, *, absolute: bool = False) -> dict[str, float]:
    """The loss and the usual metrics. `classes`: 0 for numbers; `absolute`: whether their loss is the absolute error.

    `scores`: (rows,) numbers, (rows,) logits of the second of two classes, or (rows, classes) logits.

    >>> joint_metrics(np.array([1.0, 9.0]), np.array([2.0, 2.0]), 0)
    {'loss': 25.0, 'rmse': 5.0, 'mae': 4.0}
    >>> joint_metrics(np.array([-1.0, 2.0, 1.0, 1.0]), np.array([0.0, 1.0, 0.0, 1.0]), 2)["auc"]
    0.875
    """
    if classes > 2:
        loss = TreeObjective.of(classes).losses(scores, y).mean()
        return {"accuracy": METRICS["accuracy"].of(scores, y.astype(np.int64)), "loss": float(loss)}
    if classes:
        logits, labels = np.column_stack([np.zeros(len(scores)), scores]), (y > 0.5).astype(np.int64)
        accuracy, auc = (METRICS[name].of(logits, labels) for name in ("accuracy", "auc"))
        loss = np.mean(np.logaddexp(0, scores) - y * scores)
        return {"accuracy": accuracy, "loss": float(loss)} | ({} if np.isnan(auc) else {"auc": auc})
    errors = {name: METRICS[name].of(scores, y) for name in ("rmse", "mae")}
    return {"loss": errors["mae"] if absolute else float(np.mean((scores - y) ** 2)), **errors}
