"""Scores against their definitions, and values computed by hand."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.attacks.scores import auc, mse, psnr

scores = st.lists(st.integers(-5, 5).map(float), min_size=1, max_size=30).map(torch.tensor)


@pytest.mark.slow
@given(scores, scores)
def test_the_auc_counts_pairs(members: torch.Tensor, others: torch.Tensor) -> None:
    pairs = [(a > b) + (a == b) / 2 for a in members.tolist() for b in others.tolist()]
    assert auc(members, others) == pytest.approx(sum(pairs) / len(pairs))
    assert auc(others, members) == pytest.approx(1 - auc(members, others))


def test_likeness() -> None:
    assert mse(torch.tensor([1.0, 3.0]), torch.tensor([0.0, 1.0])) == 2.5
    assert psnr(torch.tensor([0.1]), torch.tensor([0.0])) == 20
    assert psnr(torch.tensor([25.5]), torch.tensor([0.0]), peak=255) == 20
    assert psnr(torch.ones(3), torch.ones(3)) == math.inf
