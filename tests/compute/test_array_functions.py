"""The user's functions get the settings of their round, and all that they report is kept."""

import math
from typing import Any

import numpy as np
import pytest

from p2pfl.compute.array_functions import ArrayFunctions, ArrayJob
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.specs import TrainSpec


async def test_both_functions_get_the_round_with_its_learning_rate() -> None:
    def fit(params: Any, spec: TrainSpec, round: int) -> Any:
        return params, 5, {"train_loss": spec.lr, "again": spec.rate(round), "useless": math.nan}

    def score(round_weights: Any, round: int, spec: TrainSpec) -> Any:
        return 5, {"round": round, "lr": spec.lr}

    functions = ArrayFunctions(fit, score, ArrayLayout.of({"w": (2,)}))
    spec = TrainSpec(lr=1.0, warmup_rounds=1, schedule="step", schedule_rounds=1)
    for round, rate in enumerate([0.5, 1.0, 0.1, 0.01]):
        job = ArrayJob(np.zeros(2, np.float32), spec, 0, round, 1)
        trained = await functions.train(job)
        assert trained.metrics == pytest.approx({"train_loss": rate, "again": rate})
        assert trained.loss == pytest.approx(rate)
        assert await functions.evaluate(job) == (5, pytest.approx({"round": round, "lr": rate}))
    functions.close()
