"""Detects diverging training after the first round. The cause is nearly always unscaled data or the learning rate."""

from __future__ import annotations

import math
from collections.abc import Mapping

__all__ = ["diverging"]

_FAR = 10.0  # times the loss of guessing; even a model that is confidently wrong stays below this after one round


def diverging(round: int, metrics: Mapping[str, float], classes: int) -> str:
    """Return a warning if the loss has exploded in the first round, else an empty text. Needs data with classes.

    >>> diverging(1, {"loss": 2.1}, 10), diverging(2, {"loss": math.inf}, 10)
    ('', '')
    """
    loss = next((metrics[name] for name in ("loss", "client_loss", "train_loss") if name in metrics), 0.0)
    guessing = math.log(max(classes, 2))
    if round != 1 or not classes or loss <= _FAR * guessing:
        return ""
    return (
        f"WARNING: training diverges: the loss after the first round is {loss:.3g}, while guessing gives "
        f"{guessing:.2g}; set data.standardise to true if features are large, or lower train.lr"
    )
