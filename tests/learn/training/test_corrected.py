"""Hooks on the user's optimizer give the same steps as a loss with the correction in it."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.learn.training.corrected import CorrectedSteps


@pytest.mark.parametrize("closure", [False, True])
def test_the_term_is_added_once_in_each_step(closure: bool) -> None:
    torch.manual_seed(0)
    hooked, x = nn.Linear(3, 2), torch.randn(2, 5, 3)
    plain, start = copy.deepcopy(hooked), copy.deepcopy(hooked).requires_grad_(False)
    drift = {name: np.full(weight.shape, 0.25, np.float32) for name, weight in hooked.named_parameters()}

    def train(module: nn.Module, *, by_hand: bool) -> None:
        optimizer = torch.optim.Adam(module.parameters(), lr=0.1)

        def backward() -> None:
            optimizer.zero_grad()
            for batch in x:  # accumulated
                module(batch).square().mean().backward()
            for weight, first in zip(module.parameters(), start.parameters(), strict=True) if by_hand else ():
                (0.25 * weight.sum() + 0.7 / 2 * (weight - first).square().sum()).backward()

        for _ in range(4):
            optimizer.step(backward if closure else backward())

    steps = CorrectedSteps(dict(hooked.named_parameters()), drift, 0.7, None)
    try:
        train(hooked, by_hand=False)
        train(plain, by_hand=True)  # another module is left alone
    finally:
        steps.remove()
    torch.testing.assert_close(hooked.state_dict(), plain.state_dict())
    train(hooked, by_hand=False)
    assert steps.steps == 4


def test_another_learning_rate_than_the_algorithm_assumes_is_refused() -> None:
    module = nn.Linear(1, 1)
    steps = CorrectedSteps(dict(module.named_parameters()), {}, 0.0, 0.5)
    try:
        torch.optim.SGD(module.parameters(), lr=0.5).step()
        with pytest.raises(ConfigError, match=r"train\.lr"):
            torch.optim.SGD(module.parameters(), lr=0.1).step()
    finally:
        steps.remove()
