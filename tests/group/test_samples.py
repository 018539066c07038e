"""The norms of a change, exactly and by samples."""

from __future__ import annotations

import math

import numpy as np
import pytest

from p2pfl.group.calls.samples import ChangeSampler
from p2pfl.sums.trees.flat import FlatTree


def meter_and_trees(change, dtype=np.float32):
    mask = np.array([0, -math.inf], dtype)
    old = FlatTree.of([np.zeros(len(change), dtype), mask, np.zeros(2, np.int64)])
    new = FlatTree.of([change.astype(dtype), mask + np.array([3, 0], dtype), np.ones(2, np.int64)])
    return ChangeSampler(old.layout, [1, 2]), new.content, old.content


@pytest.mark.parametrize(("dtype", "scale"), [(np.float16, 100), (np.float32, 1e25), (np.float64, 1e-9)])
def test_exact_and_sampled_norms_leave_out_masks_and_integers(dtype, scale):
    change = scale * np.random.default_rng(0).standard_normal(300_000)
    meter, new, old = meter_and_trees(change, dtype)
    wanted = (np.linalg.norm(change), 3)
    assert meter.norms(new, old) == pytest.approx(wanted, rel=1e-3)
    sample = meter.sample(new, old)
    assert sample.leaves[0].runs.size < len(change) / 50
    assert sample.least_norms() == pytest.approx(wanted, rel=0.1)
    assert meter.estimated_norms(sample, new, old) == pytest.approx(wanted, rel=0.05)


@pytest.mark.parametrize("place", [0, 100], ids=["in the sample", "outside"])
def test_a_sparse_change_never_looks_longer_and_its_member_knows_its_norm(place):
    change = np.zeros(300_000)
    change[place] = 5
    meter, new, old = meter_and_trees(change)
    sample = meter.sample(new, old)
    assert (sample.least_norms()[0], meter.estimated_norms(sample, new, old)[0]) == (0, 5)


def test_leaves_of_one_shape_are_judged_apart_though_they_are_sampled_together():
    changes = list(np.random.default_rng(0).standard_normal((11, 9000), np.float32))
    changes[9] = np.zeros(9000, np.float32)
    changes[9][[0, 20]] = 500  # the sample has only the first of them

    def measures(leaves, buffers):
        new, old = FlatTree.of(leaves), FlatTree.of([np.zeros_like(leaf) for leaf in leaves])
        meter = ChangeSampler(new.layout, buffers)
        sample = meter.sample(new.content, old.content)
        estimated = meter.estimated_norms(sample, new.content, old.content)
        return np.square([sample.norms(), sample.least_norms(), estimated, sample.minus(0.75, sample).norms()])

    together = measures(changes, [3])
    assert together == pytest.approx(sum(measures([leaf], [0] * (at == 3)) for at, leaf in enumerate(changes)))
    assert together[3] == pytest.approx(together[0] / 16)


@pytest.mark.parametrize("scale", [1e-30, 1, 1e25])
def test_a_sample_has_its_norm_also_if_the_squares_do_not_fit_singles(scale):
    meter, new, old = meter_and_trees(np.full(90_000, scale))
    assert meter.sample(new, old).norms()[0] == pytest.approx(300 * scale, rel=1e-6, abs=0)


def test_each_sample_is_of_the_global_models_that_it_is_given():
    models = [FlatTree.of(np.full(90_000, value, np.float32)) for value in (0, 1, 3)]
    meter = ChangeSampler(models[0].layout, [])
    for new, old, change in ((1, 0, 1), (2, 1, 2), (2, 0, 3)):
        for sample in (meter.sample, meter.sample_of_mean):
            assert sample(models[new].content, models[old].content).norms()[0] == pytest.approx(300 * change)
