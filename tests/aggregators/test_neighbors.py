import math

import pytest
import torch

from p2pfl.aggregators.neighbors import balance, nearest, self_centered_clipping

AWAY = torch.tensor([1.0, 100.0, 2.0, 4.0], dtype=torch.float64)


def test_clipping_keeps_the_direction_and_not_the_length():
    shares = torch.tensor([0.1, 0.2, 0.3, 0.2], dtype=torch.float64)
    assert self_centered_clipping(AWAY, shares, 1).tolist() == pytest.approx([0.1, 0.2 * 4 / 100, 0.3, 0.2])
    assert self_centered_clipping(AWAY, shares, 1, 2.0).tolist() == pytest.approx([0.1, 0.2 * 2 / 100, 0.3, 0.1])
    assert self_centered_clipping(AWAY, shares, 0).tolist() == shares.tolist()


def test_nearest_leaves_out_the_farthest():
    assert nearest(AWAY, 1).tolist() == pytest.approx([1 / 4, 0, 1 / 4, 1 / 4])
    assert nearest(AWAY, 0).tolist() == pytest.approx([1 / 5] * 4)


def test_balance_accepts_fewer_as_time_goes_on():
    """The limit is half the norm at first, and that divided by e at the end."""
    assert balance(AWAY, 8.4, 0.0).tolist() == [1 / 6, 0, 1 / 6, 1 / 6]  # the limit is 4.2
    assert balance(AWAY, 8.4, 1.0).tolist() == [1 / 2, 0, 0, 0]  # the limit is 1.5
    assert balance(AWAY, 8.4, 1.0, radius=math.e).tolist() == [1 / 6, 0, 1 / 6, 1 / 6]  # the limit is 8.4
    assert balance(AWAY, 1.0, 0.0).tolist() == [0, 0, 0, 0]
