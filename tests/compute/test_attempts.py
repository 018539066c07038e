"""Which seats have never trained."""

import pytest

from p2pfl.compute.attempts import Attempts
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import EvaluateJob, FitJob
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec


async def test_one_success_is_enough() -> None:
    dataset = load_dataset(DataSpec(subsample=0.05), 0)
    model = build_model(ModelSpec(name="logistic"), dataset, 0)
    good = FitJob(model.initial, model, dataset.train, TrainSpec(), 0)
    bad = FitJob(model.initial[:3], model, dataset.train, TrainSpec(), 0)
    attempts = Attempts()
    first, second, third = (attempts.on(seat, Inline()) for seat in range(3))
    for compute in (first, second):
        with pytest.raises(Exception, match="flat vector"):
            await compute.run(bad)
        await compute.run(EvaluateJob(model.initial, model, dataset.train))
    await first.run_all([good, bad])
    await third.run(good)
    assert list(attempts.hopeless) == [1]
    assert "flat vector" in attempts.hopeless[1]
