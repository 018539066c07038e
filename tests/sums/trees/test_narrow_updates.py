"""A course's narrow words against the weighted mean in float64, without the protocol around them."""

import numpy as np
import pytest
import torch

from p2pfl.errors import AggregationAborted
from p2pfl.sums.trees import places
from p2pfl.sums.trees.updates import TensorSpan, UpdateEncoding, WeightedVector
from tests.sums.trees.updates import added

SHAPES = ((300, 301), (301,), (8, 8), (40, 40))
SPANS = (*map(TensorSpan.of, SHAPES), TensorSpan.of((40, 40), is_statistic=True))
ENDS = np.cumsum([span.size for span in SPANS])
WEIGHTS = (40, 20, 10, 30)


def encoding_of(bits=8, **bounds):
    return UpdateEncoding(SPANS, len(WEIGHTS), bits, based=int(ENDS[-1]), narrow=int(ENDS[-1]), **bounds)


def trained(scales=(1e-2, 1.0, 1.0, 1e-4, 1.0)):
    random = np.random.default_rng(0)
    base = random.normal(size=ENDS[-1]).astype(np.float32) / 50
    sizes = np.repeat(scales, [span.size for span in SPANS])
    common = random.normal(size=len(base))
    models = [base + np.float32(sizes * (common + random.normal(size=len(base)))) for _ in WEIGHTS]
    return [WeightedVector(model, weight, 0.5, base) for model, weight in zip(models, WEIGHTS, strict=True)]


def errors(addends, vector):
    """Of each tensor, relative to its mean change."""
    exact = np.average([each.vector for each in addends], axis=0, weights=WEIGHTS)
    pairs = zip(np.split(vector - exact, ENDS[:-1]), np.split(exact - addends[0].base, ENDS[:-1]), strict=True)
    return [np.linalg.norm(error) / np.linalg.norm(change) for error, change in pairs]


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "least", "most"), [(8, 0.02, 0.07), (6, 0.07, 0.25), (4, 0.3, 1.0)])
def test_only_the_changes_of_large_tensors_are_noisy(bits, least, most):
    addends = trained()
    mean = added(encoding_of(bits), addends).mean
    large, bias, small, smaller_change, statistic = errors(addends, mean.vector)
    assert least < large < most and least < smaller_change < most
    assert max(bias, small, statistic) < 5e-6
    assert (mean.weight, mean.loss, mean.clipped) == pytest.approx((100, 0.5, 0))


@pytest.mark.slow
def test_the_errors_of_many_sums_cancel():
    addends = trained()
    means = [added(encoding_of(), addends, bytes([seed])).mean.vector for seed in range(9)]
    assert errors(addends, np.mean(means, axis=0))[0] < np.mean([errors(addends, each)[0] for each in means]) / 2.2


@pytest.mark.parametrize(("small", "most"), [(1e-3, 0.07), (1e-2, 3 * 0.07)])
def test_tensors_beyond_the_limit_share_their_norms(monkeypatch, small, most):
    """The largest sets the range. A small tensor counts with its largest entry, which is three times its norm."""
    monkeypatch.setattr(places, "_MAX_LARGE_RANGES", 1)
    addends = trained(scales=(1e-2, small, small, 1e-2, small))
    assert max(errors(addends, added(encoding_of(), addends).mean.vector)) < most


def test_a_tensor_that_nobody_has_changed_keeps_its_bits():
    addends = trained(scales=(0.0, 1.0, 1.0, 1.0, 1.0))
    mean = added(encoding_of(), addends).mean
    assert mean.vector[: ENDS[0]].tobytes() == addends[0].base[: ENDS[0]].tobytes()


def test_entries_are_clipped_before_they_are_rotated():
    addends = trained(scales=(1e-2,) * 5)
    base = addends[0].base
    addends[0].vector[:1000] = 50.0
    mean = added(encoding_of(clip=0.02, clip_weight=50), addends).mean
    weighted = np.array([each.weight * (each.vector - base) for each in addends])
    exact = weighted.clip(-1, 1).sum(axis=0) / 100
    assert np.linalg.norm(mean.vector - base - exact) < 0.25 * np.linalg.norm(exact)
    assert mean.clipped == pytest.approx((np.abs(weighted) > 1).mean(), rel=0.01)


def test_the_sum_does_not_show_the_values_of_a_site_with_half_precision():
    """The reader has subtracted all other sites. Above 1, a last place is 2^-7."""
    random = np.random.default_rng(0)
    base = np.ones(ENDS[-1], np.float32)
    model = torch.from_numpy(1 + random.normal(size=len(base)) / 100).bfloat16().float().numpy()
    addends = [WeightedVector(model, 1, 0.5, base)]
    found = added(encoding_of(), addends).mean.vector[: ENDS[0]]
    changed = (model > base)[: ENDS[0]]
    assert np.std((found - model[: ENDS[0]])[changed]) > 0.25 * 2.0**-7  # uniform noise of one last place has 0.29


def test_a_diverged_update_is_not_sent():
    addend = trained()[0]
    addend.vector[5] = np.nan
    with pytest.raises(AggregationAborted, match="diverged"):
        encoding_of().measurement(addend, b"")


@pytest.mark.slow
def test_many_totals_do_not_average_out_the_blur_of_a_site():
    addend = trained()[0]

    def usual_factor(lasting):
        parts = [
            encoding_of().measurement(addend._replace(weight=1 + number), bytes([number]), lasting)
            for number in range(10)
        ]
        assert all(part.factors[0] == 1 for part in parts), "a course's weights are not blurred"
        return np.mean([part.factors[part.norms[-1]] for part in parts])

    factors = [usual_factor(bytes([site])) for site in range(10)]
    assert 1 < min(factors) < max(factors) / 1.4 < 2.5 / 1.4
