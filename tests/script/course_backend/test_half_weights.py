"""A script with 16-bit weights in a course, whose global model is float32."""

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.flat import FlatTree
from tests.script.course_backend.test_courses import STAR, run
from tests.sums.trees.test_update_covers import ROWS, share_read
from tests.sweeps import full

pytestmark = pytest.mark.slow
PLAIN_STAR = {**STAR, "unmasked": True}


def update_of(common, trained, noise=None):
    """The update of a site that has loaded `common`, and has trained it to the tensor `trained`."""
    flat = FlatTree.of({"w": trained})
    vector = CourseVector(flat.layout, flat.content, LoopTerms(0.0, (), "", {}))
    return vector.update(flat.content, common, 1, noise)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_untouched_weights_keep_their_bits(dtype):
    common = np.random.default_rng(0).normal(size=100).astype(np.float32)
    common[0] = -0.0
    update = update_of(common, torch.tensor(common).to(dtype), noise=np.random.default_rng(1))
    assert update.tobytes() == common.tobytes()


def test_a_variance_in_bfloat16_stays_positive():
    flat = FlatTree.of({"bias": torch.zeros(1), "variance": torch.full((1,), 0.001, dtype=torch.bfloat16)})
    vector = CourseVector(flat.layout, flat.content, LoopTerms(0.0, (1,), "", {}))
    common = np.float32([0, 1.005])  # is rounded up
    assert vector.update(flat.content, common, 1, None)[1] == pytest.approx(0.001, rel=0.01)


@pytest.mark.parametrize("kind", ["bfloat16", full("float16"), "arrays"])
def test_half_weights_keep_their_progress(kind):
    """One of four sites has a gradient, so the mean of a round is less than the half type can hold."""
    step = 2**-7 if kind == "bfloat16" else 2**-10

    def function():
        model = {"weight": np.ones((1, 1), np.float16)}
        if kind != "arrays":
            model = nn.Linear(1, 1, bias=False, dtype=getattr(torch, kind))
            nn.init.ones_(model.weight)
        weight = model["weight"] if kind == "arrays" else model.weight.data
        with p2pfl.Group() as group:
            for round in group.rounds(model, 8):
                weight += step * (group.index == 0)
                round.average()
        return weight.item()

    assert run(function, PLAIN_STAR).results == [1 + 8 * step / 4] * 4


@pytest.mark.parametrize("dtype", [torch.bfloat16, full(torch.float16)])
def test_a_masked_total_of_half_weights_does_not_show_each_sites_change(dtype):
    """Without noise, the weighted total of three sites' moves tells them all. With it, the mean stays right."""
    unit = torch.finfo(dtype).eps
    rng = np.random.default_rng(0)
    common = np.float32(rng.uniform(1.2, 1.8, 40_000))
    moves = rng.integers(-4, 5, (3, common.size))

    def total(noise):
        found = np.zeros(common.size)
        for rows, move in zip(ROWS, moves, strict=False):
            trained = torch.tensor(common).to(dtype) + torch.tensor(move * unit).to(dtype)
            update = update_of(common, trained, noise=noise)
            assert (update == common)[move == 0].all()
            found += rows * (update - common) / unit
        return found

    exact = total(None)
    covered = total(rng)
    assert share_read(exact, moves) > 0.9 and share_read(covered, moves) < 0.1
    assert abs(np.mean(covered - exact)) < 0.01 * sum(ROWS[:3])


@pytest.mark.parametrize("is_masked", [False, True])
def test_half_weights_are_covered_only_for_a_masked_sum(is_masked, monkeypatch):
    update = CourseVector.update
    has_noise = set()

    def noted(vector, content, start, scale, noise):
        has_noise.add(noise is not None)
        return update(vector, content, start, scale, noise)

    def function():
        model = nn.Linear(2, 1).bfloat16()
        with p2pfl.Group() as group:
            for round in group.rounds(model, 1):
                model.bias.data += 1
                round.average()

    monkeypatch.setattr(CourseVector, "update", noted)
    run(function, STAR if is_masked else PLAIN_STAR)
    assert has_noise == {is_masked}
