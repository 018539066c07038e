"""Short leaves are encoded together, and a leaf that nobody has changed is not sent."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import InvalidTree
from p2pfl.sums.trees import places
from tests.sums.trees.sums import masked_sum

ROWS = [1213, 3407, 2750]


def model_mean(trees, base, **options):
    return masked_sum(trees, ROWS, base, is_model=True, **options)


def trained(base, scales):
    rng = np.random.default_rng(1)
    pairs = list(zip(base, scales, strict=True))
    return [[np.float32(each + scale * rng.normal(size=each.shape)) for each, scale in pairs] for _ in ROWS]


def bundle_sizes(mean):
    return [len(bundle.leaves) for bundle in mean.encoding._bundles(mean.encoding._unchanged(mean.ranges))]


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from([0, 3, 64, 5000, 40_000, 70_000]), st.sampled_from([0, 1e-12, 1, 1e6])),
        min_size=1,
        max_size=6,
    )
)
def test_each_leaf_keeps_its_own_precision_among_any_neighbours(leaves):
    sizes, scales = zip(*leaves, strict=True)
    base = [np.zeros(size, np.float32) for size in sizes]
    trees = trained(base, scales)
    for found, scale, *parts in zip(model_mean(trees, base).result, scales, *trees, strict=True):
        exact = np.average(np.float64(parts), axis=0, weights=ROWS)
        np.testing.assert_allclose(found, exact, rtol=0, atol=5e-5 * scale)


def test_short_leaves_share_a_pass_whatever_lies_between_them():
    base = [np.zeros(size, np.float32) for size in [3072, 5] * 30]
    assert sorted(bundle_sizes(model_mean(trained(base, [1] * 60), base))) == [1] * 30 + [9, 21]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_tied_tensors_stay_equal_in_and_across_bundles(dtype):
    def tree(seed):
        tied, *others = torch.randn(5, 20_000, generator=torch.Generator().manual_seed(seed)).to(dtype)
        return [others[0][:77], tied, tied, *others[1:], tied]

    mean = model_mean([tree(seed) for seed in (1, 2, 3)], tree(0))
    assert bundle_sizes(mean) == [4, 3]
    assert torch.equal(mean.result[1], mean.result[2]) and torch.equal(mean.result[1], mean.result[-1])


def test_leaves_that_only_look_alike_do_not_share_their_secret_rounding():
    base = [np.ones(4096, np.float32)] * 2
    step = base[0] + np.float32(2**-23)
    other = step.copy()
    other[1] = 1
    mean = model_mean([[step, other]] * 3, base)
    first, second = mean.words[0][-8192:].reshape(2, -1)
    assert (first != second).mean() > 0.1


def test_a_copy_of_half_precision_is_covered_beside_singles():
    base = [np.zeros(3000, np.float32)] * 2
    trees = [[single, torch.tensor(copy).bfloat16().float().numpy()] for single, copy in trained(base, [1, 1])]
    pairs = zip(model_mean(trees, base).result, zip(*trees, strict=True), strict=True)
    of_singles, of_copies = (np.abs(found - np.average(parts, axis=0, weights=ROWS)).mean() for found, parts in pairs)
    assert of_singles < 1e-5 and 1e-4 < of_copies < 2e-3


def test_a_variance_stays_positive_beside_signed_weights():
    rng = np.random.default_rng(0)
    base = [np.float32(rng.normal(size=5000)), rng.random(5000, np.float32) ** 8]
    assert model_mean([[base[0] + 1, 0 * base[1]]] * 3, base).result[1].min() == 0


@pytest.mark.parametrize("most_ranges", [2048, 1])
def test_a_mask_with_minus_infinity_may_lie_between_short_leaves(most_ranges, monkeypatch):
    monkeypatch.setattr(places, "_MAX_LARGE_RANGES", most_ranges)
    ones, mask = np.ones(100, np.float32), np.float32([0, -np.inf] * 50)
    mean = model_mean([[ones * 2, mask, ones * 3]] * 3, [ones, mask, ones])
    np.testing.assert_allclose(mean.result, [ones * 2, mask, ones * 3], rtol=1e-5)
    with pytest.raises(InvalidTree, match=r"^\[1\] has infinite"):
        model_mean([[ones * 2, mask + 1, ones * 3]] * 3, [ones, mask, ones])


@pytest.mark.parametrize("most_ranges", [2048, 1])
@pytest.mark.parametrize("step", [0, 1])
def test_the_lowest_float_does_not_hide_the_changes_of_its_leaf(most_ranges, step, monkeypatch):
    monkeypatch.setattr(places, "_MAX_LARGE_RANGES", most_ranges)
    ones, mask = np.ones(100, np.float32), np.float32([1, np.finfo("f").min] * 50)
    trained = [ones * 2, mask + step, ones * 3]
    np.testing.assert_allclose(model_mean([trained] * 3, [ones, mask, ones]).result, trained, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [32, 8])
@pytest.mark.parametrize(
    "fixed",
    [
        torch.randn(300, 300),
        torch.randn(64, 64).bfloat16(),
        torch.randn(999).double(),
        torch.arange(999),
        torch.arange(999) > 5,
    ],
    ids=lambda fixed: str(fixed.dtype),
)
def test_a_tensor_that_nobody_has_changed_is_not_sent(fixed, bits):
    def words(trees):
        mean = model_mean([[each, torch.full((64,), 1.5)] for each in trees], [fixed, torch.zeros(64)], bits=bits)
        assert mean.result[1].tolist() == pytest.approx([1.5] * 64)
        return len(mean.total), mean.result[0]

    count, found = words([fixed] * 3)
    assert count == 70 and torch.equal(found, fixed)
    other = fixed.flip(0)
    assert words([fixed, fixed, other])[0] > 1024
    count, found = words([other] * 3)
    assert count > 1024 and (found.double() - other.double()).norm() < 0.1 * (fixed.double() - other.double()).norm()


def test_a_few_unchanged_entries_do_not_shorten_a_sum():
    base = [np.ones(100, np.float32)] * 2
    mean = model_mean(trained(base, [0, 1]), base)
    assert len(mean.total) == mean.encoding.words and np.array_equal(mean.result[0], base[0])
