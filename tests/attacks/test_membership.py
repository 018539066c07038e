"""Members of an over-fitted model can be found, but not with enough noise."""

from functools import cache

import pytest
import torch
from torch import Tensor

from p2pfl.attacks.membership import by_loss, confidence
from p2pfl.attacks.scores import auc
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.noise.clipping import clipped
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.train import fit

pytestmark = pytest.mark.slow
TRAIN = TrainSpec(epochs=30, batch_size=10, lr=0.5)


@cache
def toy() -> Dataset:
    """Noise with classes that depend on it only a little, so that a model can only memorise it."""
    random = torch.Generator().manual_seed(0)
    x = torch.randn(200, 20, generator=random)
    y = (x[:, 0] + 1.5 * torch.randn(200, generator=random) > 0).long()
    return Dataset("toy", x, y, ("no", "yes"), torch.arange(200), torch.arange(0))


@cache
def trained() -> tuple[Model, Tensor]:
    model = build_model(ModelSpec("mlp"), toy(), 0)
    return model, fit(model.initial, model, Shard(toy(), torch.arange(0, 200, 2)), TRAIN, 99).params


def split(scores: Tensor) -> tuple[Tensor, Tensor]:
    return scores[::2], scores[1::2]


def test_an_over_fitted_model_knows_its_members() -> None:
    model, params = trained()
    members, others = split(by_loss(model, params, toy().train))
    assert auc(members, others) > 0.65


def test_a_model_with_noise_does_not() -> None:
    model, params = trained()
    change = clipped(params - model.initial, 1.0).float()
    found = []
    for seed in range(20):
        noise = torch.randn(change.shape, generator=torch.Generator().manual_seed(seed))
        released = model.initial + change + noise
        found.append(auc(*split(by_loss(model, released, toy().train))))
    assert sum(found) / len(found) == pytest.approx(0.5, abs=0.04)


@pytest.mark.smoke
def test_confidence_is_the_logit_of_the_true_class() -> None:
    model, params = trained()
    chances = by_loss(model, params, toy().train).exp()
    torch.testing.assert_close(confidence(model, params, toy().train), chances.logit(), rtol=1e-4, atol=1e-4)
