"""Recognises first weights that were trained on the data as they are, and that standardising would spoil."""

from dataclasses import replace

import torch

from p2pfl.course.building.as_given import keeps_scale
from p2pfl.course.building.setup import Setup
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.scaling import Scaling
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.builtin import MODELS

__all__ = ["is_trained_on_raw_data"]

_ROWS = 1000
# The most that a trained model keeps of the loss that it has with shuffled labels. Random weights can follow a numeric
# label some way by luck, whereas large features make them confidently wrong about classes.
_LOSS_OF_CLASSES = 0.9
_LOSS_OF_NUMBERS = 0.5


def is_trained_on_raw_data(setup: Setup) -> bool:
    """Whether `data.standardise = "auto"` should leave the data alone.

    It should if the first weights are not drawn from the seed, clearly predict the labels from the data as they were
    read, and do worse on standardised data. The data of `setup` may be scaled already, or not yet.
    """
    config, dataset = setup.config, setup.dataset
    is_chosen = config.data.standardise != "auto" or bool(config.data.ranges)
    is_new = config.model.name in MODELS and not config.model.start
    is_table = dataset.x.dim() == 2 and dataset.x.is_floating_point() and dataset.edges is None
    if is_chosen or is_new or not is_table or setup.variants is not None or keeps_scale(config, dataset.features):
        return False
    rows = dataset.train_indices[_shuffled(len(dataset.train_indices))[:_ROWS]]
    scaled = replace(dataset, x=dataset.x[rows], y=dataset.y[rows])
    if scaled.scaling is None and scaled.label_scale is None:
        scaled = scaled.scaled(Scaling.needed(scaled.x, scaled.features))
    if scaled.scaling is None and scaled.label_scale is None:
        return False
    raw = _as_read(scaled)
    loss = _loss(setup, raw)
    by_chance = _loss(setup, replace(raw, y=raw.y[_shuffled(len(rows))]))
    share = _LOSS_OF_NUMBERS if raw.y.is_floating_point() else _LOSS_OF_CLASSES
    label_unit = 1.0 if scaled.label_scale is None else scaled.label_scale[1]
    if not loss < min(share * by_chance, _loss(setup, scaled) * label_unit**2):  # only mse has a scaled label
        return False
    with_other_seed = build_model(config.model, dataset, config.seed + 1, data=config.data)
    return with_other_seed.initial.equal(setup.model.initial)


def _as_read(dataset: Dataset) -> Dataset:
    x = dataset.x
    if dataset.scaling is not None:
        x = x * x.new_tensor(dataset.scaling.divisors) + x.new_tensor(dataset.scaling.means)
    y = dataset.in_label_units(dataset.y).to(dataset.y.dtype)
    return replace(dataset, x=x, y=y, scaling=None, label_scale=None)


def _loss(setup: Setup, dataset: Dataset) -> float:
    """The loss of the first weights on all rows."""
    return evaluate(setup.model.initial, setup.model, Shard(dataset, torch.arange(len(dataset.y)))).loss


def _shuffled(count: int) -> torch.Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))
