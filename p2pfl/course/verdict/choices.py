"""Judges a model of users' choices, whose zeros `data.negatives` has drawn, by how it ranks the items.

The test rows have far more zeros than the training rows. So even a good model has a higher RMSE than guessing.
"""

from dataclasses import replace

import numpy as np
from torch import Tensor

from p2pfl.course.build import Setup
from p2pfl.data.dataset import Shard
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.learn.model import LOSSES, Model

__all__ = ["choice_predictions", "is_of_choices", "only_ranking"]

_SLOPE = 4.0  # of the logit at 0.5. Pooled histograms have their bins on that scale, and a line keeps the order


def is_of_choices(setup: Setup) -> bool:
    """Whether the examples are pairs of a user and an item, chosen or drawn."""
    return bool(setup.config.data.negatives and setup.dataset.sizes)


def choice_predictions(params: Tensor, model: Model, shard: Shard) -> Predictions:
    """The predictions as those of two classes: drawn and chosen."""
    outputs, y, _ = outputs_for(params, model, shard)
    scores = model.task.logits(outputs).double().reshape(len(shard)).numpy()
    if model.loss is not LOSSES["bce"]:
        scores = _SLOPE * (scores - 0.5)
    chosen = shard.dataset.in_label_units(y).reshape(len(shard)) > 0.5
    return Predictions(np.column_stack([np.zeros(len(shard)), scores]), chosen.long().numpy(), shard.row_units)


def only_ranking(quality: Quality) -> Quality:
    """The same with only the AUC, because all other metrics depend on how many zeros were drawn."""
    if quality.by != "auc":
        return quality
    metrics = {name: value for name, value in quality.metrics.items() if name == "auc"}
    return replace(
        quality, metrics=metrics, guessing={"auc": 0.5}, rare=None, confusion=None, calibration=None, left_out=()
    )
