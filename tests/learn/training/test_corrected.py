"""Hooks on the user's optimizer give the same steps as a loss with the correction in it."""

import copy
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer

from p2pfl.errors import ConfigError
from p2pfl.learn.training.corrected import CorrectedSteps
from p2pfl.script.backend.models import shared_model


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

    steps = CorrectedSteps(shared_model(hooked).tree, drift, 0.7, None)
    try:
        train(hooked, by_hand=False)
        train(plain, by_hand=True)  # another module is left alone
    finally:
        steps.remove()
    torch.testing.assert_close(hooked.state_dict(), plain.state_dict())
    train(hooked, by_hand=False)
    assert steps.steps == 4


@pytest.mark.parametrize(
    ("momentum", "other", "field"),
    [
        (0.0, partial(SGD, lr=0.1), "lr"),
        (0.0, partial(SGD, lr=0.5, momentum=0.9), "momentum"),
        (0.0, partial(AdamW, lr=0.5), "optimizer"),
        (0.9, partial(SGD, lr=0.5), "momentum"),
        (0.9, partial(SGD, lr=0.5, momentum=0.9, nesterov=True), "momentum"),
        (0.9, partial(SGD, lr=0.5, momentum=0.9, dampening=0.5), "momentum"),
    ],
)
def test_other_steps_than_the_algorithm_assumes_are_refused(
    momentum: float, other: Callable[..., Optimizer], field: str
) -> None:
    module = nn.Linear(1, 1)
    steps = CorrectedSteps(shared_model(module).tree, {}, 0.0, 0.5, momentum)
    try:
        SGD(module.parameters(), lr=0.5, momentum=momentum, weight_decay=0.1).step()
        other(nn.Linear(1, 1).parameters()).step()  # another module may train as it likes
        with pytest.raises(ConfigError, match=rf"train\.{field}"):
            other(module.parameters()).step()
    finally:
        steps.remove()
    assert steps.steps == 1


def test_a_training_may_end_while_another_node_in_the_process_is_in_its_step(monkeypatch: pytest.MonkeyPatch) -> None:
    module = nn.Linear(3, 2)
    ours, *others = (
        CorrectedSteps(shared_model(each).tree, {}, 0.0, None) for each in (module, nn.Linear(3, 2), nn.Linear(3, 2))
    )
    monkeypatch.setattr(ours, "_correct", lambda *_: others[0].remove())  # as another thread can at this moment
    try:
        SGD(module.parameters(), lr=0.1).step()
    finally:
        for each in (ours, *others):
            each.remove()
    assert ours.steps == 1
