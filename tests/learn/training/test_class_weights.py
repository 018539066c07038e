"""Class weights under DP-SGD: against torch's weighted mean, and under clipping."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.model import Model
from p2pfl.learn.seeded import seeded
from p2pfl.learn.training.private import PrivateSteps, clipped_sum
from tests.learn.training.test_private import ODD, USUAL

pytestmark = pytest.mark.slow
WEIGHTS = torch.tensor([1.0, 3.0, 6.0])
LABELS = torch.tensor([0, 1, 0, 2, 0, 0, 1, 0, 0])  # the weights balance them
LOSSES: dict[str, Any] = {
    "module": nn.CrossEntropyLoss(WEIGHTS),
    "smoothed": nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1),
    "partial": partial(functional.cross_entropy, weight=100 * WEIGHTS),
    "function": lambda outputs, y: functional.nll_loss(outputs.log_softmax(1), y, WEIGHTS),
    "unreduced": lambda outputs, y: functional.cross_entropy(outputs, y, WEIGHTS, reduction="none").mean(),
    "shares": lambda outputs, y: functional.cross_entropy(outputs, torch.eye(3)[y], WEIGHTS),
    "pos_weight": lambda outputs, y: nn.BCEWithLogitsLoss(pos_weight=WEIGHTS[1])(outputs[:, 0], (y > 0).float()),
}
WAYS = {
    "ghost": USUAL["mlp"][0],
    "own forward": ODD["own forward"][0],
    "func": ODD["tied"][0],
    "single": ODD["hook"][0],
}


def made(way: str, loss: Any) -> tuple[Model, Shard]:
    with seeded(0):
        x, module = torch.randn(len(LABELS), 4), WAYS[way]()
    dataset = Dataset("made", x, LABELS, ("a", "b", "c"), torch.arange(len(x)), torch.arange(0))
    return Model.of(module, loss, x[:4], LABELS[:4]), dataset.train


def plain_gradient(model: Model, shard: Shard) -> Tensor:
    with model.using(model.initial.clone(), training=True) as weights:
        found = torch.autograd.grad(model.loss_of(shard.batch(shard.indices)), weights)
    return torch.cat([each.flatten() for each in found])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", LOSSES)
def test_without_clipping_the_mean_gradient_is_that_of_the_weighted_loss(name: str, way: str) -> None:
    model, shard = made(way, LOSSES[name])
    found = clipped_sum(model.initial, model, shard, PrivateSteps(1e4, 1.0)) / len(shard)
    torch.testing.assert_close(found, plain_gradient(model, shard))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", LOSSES)
def test_clipped_examples_keep_their_weights(name: str, way: str) -> None:
    model, shard = made(way, LOSSES[name])
    singles = (replace(shard, indices=torch.tensor([row])) for row in (0, 1, 3))
    norms = [float(clipped_sum(model.initial, model, each, PrivateSteps(1e-3, 1.0)).norm()) for each in singles]
    assert norms == pytest.approx([1e-3 / 3, 1e-3, 1e-3] if name == "pos_weight" else (WEIGHTS / 6e3).tolist(), 1e-4)


@pytest.mark.smoke
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("weights", [None, torch.tensor([1.0, 3.0, 0.0])])
def test_ignored_examples_count_as_zero(weights: Tensor | None, way: str) -> None:
    model, shard = made(way, nn.CrossEntropyLoss(weights, ignore_index=2))
    found = clipped_sum(model.initial, model, shard, PrivateSteps(1e4, 1.0))
    torch.testing.assert_close(found / (len(shard) - 1), plain_gradient(model, shard))
