"""The corrections that a site's own code gets with a job."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.compute.array_functions import ArrayFunctions
from p2pfl.compute.job import FitJob
from p2pfl.compute.own_code import OwnCompute
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.specs import TrainSpec


@pytest.mark.parametrize(
    ("of_course", "of_job", "hooks", "seen"),
    [(0.0, 2.0, True, (0.0, 2.0)), (2.0, 2.0, True, (2.0, None)), (0.0, 2.0, False, (2.0, None))],
    ids=["the algorithm's", "that of [train]", "without hooks"],
)
async def test_a_proximal_term_goes_to_the_hooks_or_to_the_code_but_not_to_both(of_course, of_job, hooks, seen):
    got = []

    def fit(weights, spec, correction=None):
        got.append((spec.proximal, correction and correction.proximal))
        return weights, 1, 0.0

    layout = ArrayLayout.of({"weight": (2,)})
    model = BareModel.like(FirstModel(layout.entries, 1, "", np.zeros(2, np.float32)), "float32")
    spec = TrainSpec(proximal=of_course)
    compute = OwnCompute(functions=ArrayFunctions(fit, None, layout, corrects=hooks), seat=1, spec=spec, shard=None)
    await compute.run(FitJob(model.initial, model, None, replace(spec, proximal=of_job), 0))
    await compute.close()
    assert got == [seen]
