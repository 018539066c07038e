"""The sums from which sites get the statistics of their pooled columns."""

from types import SimpleNamespace

import pytest
import torch

from p2pfl.data.pooled import label_moments


def test_moments_are_those_of_the_training_rows():
    labels = torch.tensor([0.25, 1.5, 7.0, 100.0])
    moments = label_moments(SimpleNamespace(y=labels, sizes=(), train_indices=torch.arange(3)))
    assert moments[:3] == pytest.approx((3, labels[:3].mean().item(), labels[:3].std(correction=0).item()))
