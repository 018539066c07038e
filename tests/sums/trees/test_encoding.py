"""Sums of encoded trees, against fractions and Python's integers."""

import tracemalloc
from fractions import Fraction

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from p2pfl.errors import InvalidTree, RemoteProtocolError, SumOverflow
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.values import TreeAddend, check_values
from tests.sums.trees.sums import LARGE, added

pytestmark = pytest.mark.slow
each_way = pytest.mark.parametrize("masked", [True, False], ids=["as integers", "plain"])


@each_way
@given(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=1, max_size=5))
def test_a_sum_of_integers_is_exact_or_refused(masked, values):
    if -(2**63) <= sum(values) < 2**63:
        assert added(values, masked=masked) == sum(values)
    else:
        with pytest.raises(SumOverflow, match="too large for its type"):
            added(values, masked=masked)


@each_way
@pytest.mark.parametrize("dtype", ["i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8"])
def test_a_sum_reaches_the_end_of_its_type_and_no_further(dtype, masked):
    most = np.iinfo(dtype).max
    assert added([np.array(most - 1, dtype), np.array(1, dtype)], masked=masked) == most
    with pytest.raises(SumOverflow):
        added([np.array(most, dtype), np.array(1, dtype)], masked=masked)


@pytest.mark.smoke
@each_way
def test_a_sum_of_truth_values_says_whether_any_is_true(masked):
    votes = np.random.default_rng(0).random((5, 20_000)) < 0.2
    assert np.array_equal(added(list(votes), masked=masked), votes.any(axis=0))


def test_a_plain_mean_of_truth_values_is_the_majority():
    votes = [np.array([False, True, True]), np.array([False, False, True]), np.array([False, False, False])]
    assert added(votes, [1.0] * 3, masked=False).tolist() == [False, False, True]


@pytest.mark.smoke
@pytest.mark.parametrize("weights", [[1, 1, 1], [1213, 3407, 2750, 571, 9]])
def test_a_masked_mean_of_truth_values_is_true_as_often_as_the_weights_say(weights):
    for true in range(len(weights) + 1):
        found = added([np.full(20_000, member < true) for member in range(len(weights))], weights).mean()
        share = sum(weights[:true]) / sum(weights)
        assert found == pytest.approx(share, abs=0.02 if 0 < share < 1 else 0)


@each_way
@given(st.lists(st.tuples(st.floats(-1e12, 1e12), st.floats(1e-3, 1e7)), min_size=1, max_size=6))
def test_a_mean_of_doubles_is_within_rounding(masked, given):
    values, weights = zip(*given, strict=True)
    exact = sum(Fraction(value) * Fraction(weight) for value, weight in given) / sum(map(Fraction, weights))
    assert added(values, weights, masked=masked) == pytest.approx(
        float(exact), rel=0, abs=2**-52 * (4 * len(values) + 2) * max(map(abs, values)) + 1e-40
    )


def test_the_most_members_do_not_wrap_around():
    tree = {"count": np.int64(2**24 - 1), "real": 0.5 - 2**-31, "large": np.full(LARGE, 1.999, np.float32)}
    total = added([tree] * MOST_MEMBERS)
    assert (total["count"], total["real"]) == (MOST_MEMBERS * tree["count"], MOST_MEMBERS * tree["real"])
    np.testing.assert_allclose(total["large"], MOST_MEMBERS * tree["large"], rtol=MOST_MEMBERS * 2**-22)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int64])
@pytest.mark.parametrize("has_base", [False, True])
def test_a_tensor_that_is_equal_everywhere_keeps_its_bits(dtype, has_base):
    tensor = (100 * torch.randn(LARGE, dtype=torch.float64, generator=torch.Generator().manual_seed(0))).to(dtype)
    mean = added([tensor] * 3, [7.0, 1234.0, 0.3], base=tensor if has_base else None)
    assert torch.equal(mean, tensor)


def test_a_small_change_of_large_weights_is_not_drowned():
    rng = np.random.default_rng(0)
    base = rng.normal(size=LARGE).astype(np.float32)
    trees = [base + np.float32(2e-5) * rng.normal(size=LARGE).astype(np.float32) for _ in range(4)]
    weights = [10.0, 1e7, 300.0, 5e6]
    exact = np.average(np.float64(trees), axis=0, weights=weights)
    error = np.abs(added(trees, weights, base) - exact)
    last_places = error / (np.spacing(np.abs(base)) + 1e-10)
    assert last_places.max() < 4 * len(trees) and last_places.mean() < 2


def test_rounding_makes_no_variance_negative():
    base = np.random.default_rng(0).random(LARGE, np.float32) ** 8
    mean = added([np.zeros(LARGE, np.float32)] * 3, [1.0, 2.0, 4.0], base)
    assert mean.min() == 0 and mean.max() < 27 * 2**-22


def test_a_state_dict_with_counters_and_tied_weights():
    def model(seed):
        torch.manual_seed(seed)
        layers = nn.Sequential(nn.Embedding(400, 200), nn.BatchNorm1d(200), nn.Linear(200, 400))
        layers[2].weight = layers[0].weight
        for _ in range(seed):
            layers(torch.arange(9))
        return layers.state_dict()

    states = [model(seed) for seed in (1, 2, 6)]
    mean = added(states, [1.0, 1.0, 2.0], base=model(0))
    assert mean["1.num_batches_tracked"].dtype == torch.int64 and abs(mean["1.num_batches_tracked"] - 3.75) < 7
    assert torch.equal(mean["0.weight"], mean["2.weight"])
    for name in ("0.weight", "1.running_var", "2.bias"):
        torch.testing.assert_close(mean[name], (states[0][name] + states[1][name] + 2 * states[2][name]) / 4)


@pytest.mark.parametrize("has_base", [False, True])
def test_large_tensors_of_several_types_lie_between_other_leaves(has_base):
    def tree(seed):
        generator = torch.Generator().manual_seed(seed)
        kinds = [(LARGE, torch.bfloat16), (3, torch.float16), (LARGE, torch.float64), (70_001, torch.float16)]
        kinds += [(0, torch.float32), (LARGE, torch.float32)]
        return [torch.randn(size, generator=generator).to(dtype) for size, dtype in kinds]

    trees = [tree(seed) for seed in (1, 2, 3)]
    mean = added(trees, [1.0, 1.0, 2.0], base=tree(0) if has_base else None)
    for found, first, second, third in zip(mean, *trees, strict=True):
        exact = (first.double() + second.double() + 2 * third.double()) / 4
        error = 16 * torch.finfo(found.dtype).eps * 5  # no entry is above 5
        assert found.dtype == first.dtype
        torch.testing.assert_close(found.double(), exact, rtol=0, atol=error)


def test_no_pass_over_a_tree_makes_a_temporary_of_its_size():
    flat = FlatTree.of([torch.ones(2**23), torch.ones(2**23, dtype=torch.bfloat16)])
    addend = TreeAddend(flat.content, 1.0)
    encoding = TreeEncoding(flat.layout, is_mean=True, has_base=True)
    words = np.empty(encoding.words, np.uint32)
    base = np.zeros_like(flat.content)
    tracemalloc.start()
    try:
        check_values(flat.layout, addend)
        own = encoding.measurement(addend, base, b"", b"")
        list(encoding.encoding_steps(words, addend, base, own.extents, b""))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < flat.layout.nbytes / 8


def test_thousands_of_leaves_share_their_ranges():
    trees = [[np.float32(member * place) for place in range(3000)] for member in (1, 2, 3)]
    assert added(trees, [1.0] * 3) == [2.0 * place for place in range(3000)]


def test_masks_that_do_not_cancel_are_noticed():
    rng = np.random.default_rng(0)
    for _ in range(20):
        with pytest.raises(RemoteProtocolError):
            added([1.0, 2.0, 3.0], [1.0] * 3, spoil=lambda total: rng.integers(0, 2**32, len(total), np.uint32))


@pytest.mark.smoke
@each_way
def test_a_sum_of_floats_that_overflows_is_refused(masked):
    with pytest.raises(SumOverflow, match="h is too large for its type, f16"):
        added([{"h": np.float16(60000)}] * 3, masked=masked)


@pytest.mark.parametrize(
    ("value", "weight", "cause"),
    [(np.nan, 1, "NaN"), (np.inf, 1, "infinite"), (-1e25, 1e5, "times the weight")],
)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_numbers_that_cannot_be_added_are_named(value, weight, cause, dtype):
    flat = FlatTree.of({"fine": torch.ones(2), "head": torch.tensor([1.0, value, 2.0], dtype=dtype)})
    with pytest.raises(InvalidTree, match=f"^head .*{cause}"):
        check_values(flat.layout, TreeAddend(flat.content, weight))
