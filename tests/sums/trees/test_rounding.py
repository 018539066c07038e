"""The precision of a masked mean: no bias, a bounded error, and the entries that stay exact."""

import math
from fractions import Fraction

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import AggregationAborted, InvalidTree
from p2pfl.sums.trees.rounding import half_type_of
from tests.sums.trees.sums import added, masked_sum

pytestmark = pytest.mark.slow
ROWS = [1213, 3407, 2750, 571, 1894, 4521, 88, 960]
FLOATS = [torch.bfloat16, torch.float16, torch.float32, torch.float64]
SHORT, LARGE = (40_000,), (260, 260)
each_float = pytest.mark.parametrize("dtype", FLOATS, ids=str)
each_shape = pytest.mark.parametrize("shape", [SHORT, LARGE], ids=["short", "large"])


def normal(shape, seed):
    return torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def last_place(tensor):
    size = tensor.abs()
    return (torch.nextafter(size, torch.full_like(size, math.inf)) - size).double()


@each_float
@each_shape
@pytest.mark.parametrize("members", [3, 5, 8])
def test_steps_of_one_last_place_are_kept(dtype, shape, members):
    base = (0.02 + 0.004 * normal(shape, 0).tanh()).to(dtype)
    moves = [normal(shape, 1 + member) > 1 for member in range(members)]
    trees = [torch.where(moved, torch.nextafter(base, base + 1), base) for moved in moves]
    mean = added(trees, ROWS[:members], base)
    expected = np.average([float(moved.double().mean()) for moved in moves], weights=ROWS[:members])
    assert float(((mean - base) / last_place(base)).mean()) == pytest.approx(expected, rel=0.06)
    assert torch.equal(mean[~torch.stack(moves).any(0)], base[~torch.stack(moves).any(0)])


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("masked", [True, False])
def test_a_first_mean_between_two_numbers_is_right_on_average(dtype, masked):
    low = torch.full(SHORT, 1.5, dtype=dtype)
    mean = added([low, low, low, torch.nextafter(low, low + 1)], [1] * 4, masked=masked)
    assert float(((mean - low) / last_place(low)).mean()) == pytest.approx(0.25, abs=0.03)


@pytest.mark.parametrize("weights", [[1, 1, 1], [7] * 5, ROWS[:3], ROWS[:5]], ids=str)
@pytest.mark.parametrize("has_base", [False, True])
def test_a_mean_of_integers_is_right_on_average(weights, has_base):
    values = [-3, 8, 8, 1, 40][: len(weights)]
    mean = added(
        [np.full(40_000, value, np.int16) for value in values],
        weights,
        np.full(40_000, 9, np.int16) if has_base else None,
    )
    exact = np.average(values, weights=weights)
    assert mean.mean() == pytest.approx(exact, abs=0.03)
    assert np.abs(mean - exact).max() < (1 if len(set(weights)) == 1 else 2 * len(weights) + 1)


@given(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=3, max_size=5))
def test_a_mean_of_integers_with_equal_weights_is_next_to_the_exact_one(values):
    assert abs(added(values, [2.5] * len(values)) - Fraction(sum(values), len(values))) < 1


@pytest.mark.smoke
@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("dtype", ["u1", "i8", "u8", "f2"])
def test_a_mean_at_the_end_of_its_type_stays_within_it(dtype, masked):
    most = np.finfo(dtype).max if dtype == "f2" else np.iinfo(dtype).max
    trees = [np.array([most] * 999 + [member], dtype) for member in range(3)]
    mean = added(trees, ROWS[:3], masked=masked)
    np.testing.assert_allclose(mean[:-1].astype(float), float(most), rtol=0.03)


@each_float
@each_shape
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("change", [None, 1e-3, 1.0], ids=["first", "near", "far"])
def test_the_error_is_as_the_page_says(dtype, shape, members, change):
    base = (normal(shape, 0) * 10 ** normal(shape, 9).clamp(-2, 2)).to(dtype)
    trees = [(base + (change or 1) * normal(shape, 1 + member)).to(dtype) for member in range(members)]
    mean = added(trees, ROWS[:members], base if change else None)
    exact = np.average([tree.double().numpy().astype(np.longdouble) for tree in trees], axis=0, weights=ROWS[:members])
    unit = torch.stack([last_place(each) for each in [*trees, *([base] if change else [])]]).amax(0)
    if shape == LARGE and change and dtype != torch.float64:
        unit = unit.clamp(min=2**-22 * max(float((tree.double() - base).abs().max()) for tree in trees))
    errors = np.abs(mean.double().numpy() - exact) / unit.numpy()
    assert errors.max() <= 5 * members and errors.mean() <= math.sqrt(members)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", [(), (3,), LARGE], ids=str)
@pytest.mark.parametrize("seed", range(3))
def test_round_numbers_give_the_exact_result(dtype, shape, seed):
    trees = [np.full(shape, number, dtype) for number in (0, 1.5, 2, 3, 3.5)]
    assert (added(trees, seed=seed) == 10).all()
    assert (added(trees, [1] * 5, seed=seed) == 2).all()
    assert (added(trees, [2, 2, 1, 1, 2], base=np.full(shape, 1, dtype), seed=seed) == 1.875).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@each_shape
def test_entries_that_all_have_set_to_zero_are_zero(dtype, shape):
    is_kept = normal(shape, 9) > 0
    trees = [(normal(shape, 1 + member) * is_kept).to(dtype) for member in range(3)]
    base = (normal(shape, 0) + 9 * normal(shape, 0).sign()).to(dtype)
    assert torch.equal(added(trees, ROWS[:3], base) != 0, is_kept)


@each_float
def test_entries_keep_their_bits_while_a_larger_one_falls(dtype):
    base = torch.cat([torch.tensor([1000.0]), normal(999, 0)]).to(dtype)
    trees = [torch.cat([normal(1, member).to(dtype), base[1:]]) for member in range(3)]
    assert torch.equal(added(trees, ROWS[:3], base)[1:], base[1:])


@pytest.mark.parametrize("count", [40, 3000])
def test_sparse_copies_of_half_precision_are_covered(count):
    trees = [torch.zeros(LARGE).flatten() for _ in range(3)]
    for member, tree in enumerate(trees):
        tree[1 : 1 + count] = normal(count, member).bfloat16()
    exact = np.average([tree.double().numpy() for tree in trees], axis=0, weights=ROWS[:3])
    errors = np.abs(added(trees, ROWS[:3]).numpy() - exact)
    assert 1e-4 < errors[1 : 1 + count].mean() < 2e-3 and not errors[1 + count :].any()


@pytest.mark.parametrize("size", [1, 5])
def test_a_huge_last_result_does_not_spoil_small_values(size):
    trees = [np.full(size, value, np.float32) for value in (0.1, 0.2, 0.6)]
    np.testing.assert_allclose(added(trees, [1] * 3, base=np.full(size, 1e20, np.float32)), 0.3, rtol=1e-6)


@each_float
@each_shape
@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("is_finite", [False, True])
def test_a_mask_that_is_equal_everywhere_may_hold_minus_infinity(dtype, shape, masked, is_finite):
    mask = torch.zeros(shape, dtype=dtype)
    mask[normal(shape, 0) > 0] = torch.finfo(dtype).min if is_finite else -math.inf
    trees = [{"mask": mask, "w": float(member)} for member in range(3)]
    for base in (None, trees[0]):
        mean = added(trees, ROWS[:3], base, masked=masked)
        assert torch.equal(mean["mask"], mask) and mean["w"] == pytest.approx(np.average(range(3), weights=ROWS[:3]))


@each_shape
@pytest.mark.parametrize("weights", [None, [1, 1, 1]], ids=["sum", "mean"])
@pytest.mark.parametrize("has_base", [False, True])
def test_minus_infinity_is_refused_elsewhere(shape, weights, has_base):
    finite = {"w": torch.ones(shape)}
    with pytest.raises(InvalidTree, match=r"^w has infinite"):
        added([finite, finite, {"w": -math.inf * finite["w"]}], weights, finite if has_base and weights else None)


def test_the_loss_of_nearly_all_weight_gives_no_coarse_result():
    trees = [normal(SHORT, member).bfloat16() for member in range(4)]
    added(trees, [10, 1, 1, 1], lost=1)
    with pytest.raises(AggregationAborted, match="nearly all the weight"):
        added(trees, [100, 1, 1, 1], lost=1)


def test_copies_of_half_precision_are_told_from_round_numbers():
    weights = 0.02 * normal(1000, 0)
    assert half_type_of(weights.bfloat16().float().numpy(), "f32") == "bf16"
    assert half_type_of(weights.half().double().numpy(), "f64") == "f16"
    assert half_type_of(np.array([37.25, 40.75, 107.5, 39.0]), "f64") is None
    for other in (weights, np.arange(1000) % 256, np.arange(1000) / 4, np.arange(1000) % 256 / 256, np.zeros(1000)):
        assert half_type_of(np.asarray(other, np.float32), "f32") is None


@pytest.mark.parametrize("dtype", ["f", "d"])
def test_the_last_digits_of_pooled_statistics_do_not_show_the_size_of_an_entry(dtype):
    trees = [np.random.default_rng(member).uniform(1, 2, 2000).astype(dtype) for member in range(3)]
    summed = masked_sum(trees, ROWS[:3])
    digits = summed.encoding.leaves[0].form.digits
    for words in summed.words:
        lowest = words[-digits * 2000 :].reshape(digits, -1)[2:]
        assert np.abs((lowest & 1).mean(axis=1) - 0.5).max() < 0.05
        assert (np.abs(lowest.view(np.int32)).mean(axis=1) > 2**21).all()
