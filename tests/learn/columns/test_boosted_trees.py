"""Boosted trees: bins, and the trees as a module."""

import numpy as np
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.learn.columns.boosted_trees import Trees, binned, cuts_of


@given(st.lists(st.integers(0, 9), min_size=2, max_size=40), st.integers(2, 8))
def test_a_value_is_in_the_bin_that_ends_at_or_above_it(values: list[int], bins: int) -> None:
    x = np.array(values, np.float32)[:, None]
    cuts = cuts_of(x, bins)
    codes = binned(x, cuts)
    assert cuts.shape == (1, bins - 1) and codes.min() >= 0 and codes.max() < bins
    for last, end in enumerate(cuts[0]):
        assert ((codes[:, 0] > last) == (x[:, 0] > end)).all()


def test_bins_are_about_as_full() -> None:
    x = np.random.default_rng(0).normal(size=(1000, 1)).astype(np.float32)
    counts = np.bincount(binned(x, cuts_of(x, 8))[:, 0])
    assert counts.tolist() == [125] * 8


def test_trees_are_walked() -> None:
    """The second tree has no split, so all rows get its first leaf."""
    trees = Trees((2,), trees=2, depth=2)
    assert not trees(torch.ones(5, 2)).any()
    with torch.no_grad():
        trees.column[0] = torch.tensor([2, 0, 1])
        trees.threshold[0] = torch.tensor([0.5, 0.0, 3.0])
        trees.leaf[0] = torch.tensor([1.0, 2.0, 4.0, 8.0])
        trees.leaf[1, 0] = 0.25
    x = torch.tensor([[9.0, 0.5], [3.0, 0.6], [3.1, 0.6]])
    assert trees(x).tolist() == [1.25, 4.25, 8.25]
