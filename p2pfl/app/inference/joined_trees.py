"""Puts the trees of all parties of a simulated vertical run into one model, which takes the joined table.

The model has no means and no deviations of columns, which can tell the value of a row that is far from the rest.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.model_inputs import ModelInputs
from p2pfl.app.course.run_files import is_of_hosts
from p2pfl.app.inference.joint_model import open_parts
from p2pfl.app.inference.trained_model import TrainedModel
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.scaling import Scaling
from p2pfl.errors import require
from p2pfl.learn.columns.boosted_trees import Trees
from p2pfl.learn.model import build_model

__all__ = ["open_joined"]

_LARGEST_BITS = 0x7F7FFFFF  # of the largest float32


def open_joined(folder: Path, code: Collection[str] = ()) -> TrainedModel:
    """The whole model of a vertical run. Raises ConfigError if the folder lacks parts, or they cannot be joined."""
    mend = "use p2pfl predict"
    require(not is_of_hosts(folder), f"{folder} has the part of one party, and the others keep theirs; {mend}")
    joint = open_parts(folder, code)
    config, parties = joint.config, list(joint.inputs.values())
    require(isinstance(joint.parts[0], Trees), f"{folder} has a model whose parts belong to several parties; {mend}")
    require(not config.data.transform, f"{folder} has data.transform, which an exported model cannot apply; {mend}")
    features = tuple(name for each in parties for name in each.kind.features)
    require(len(set(features)) == len(features), f"several parties of {folder} have columns of one name; {mend}")
    dates = tuple(name for each in parties for name in each.kind.dates)
    kind = replace(parties[0].kind, features=features, shape=(len(features),), dates=dates)
    trees, scalings = joint.trees(), [each.standardised for each in parties if each.standardised is not None]
    if scalings:
        _unscale(trees, scalings)
    means = {name: mean for each in parties for name, mean in each.means.items()}
    fills = {name: _fill(trees, place, means[name]) for place, name in enumerate(features) if name in means}
    part = ALGORITHMS[config.course.name].party_model
    assert part is not None, "it is a vertical course"
    model = build_model(part(config.course), ExpectedSchema(kind, str(folder)).blank(), config.seed)
    params = torch.cat([each.flatten() for each in model.layout.tensors(trees)])
    return TrainedModel(folder, config, ModelInputs(kind, None, fills), model, params)


def _unscale(trees: Trees, scalings: Sequence[Scaling]) -> None:
    """Replace each threshold by the largest float32 that the scaling of its column does not take above it."""
    columns = (trees.column.abs().long() - 1).clamp(min=0)
    means = torch.tensor([mean for each in scalings for mean in each.means])[columns]
    divisors = torch.tensor([by for each in scalings for by in each.divisors])[columns]
    found = torch.full(columns.shape, -_LARGEST_BITS)
    for bit in reversed(range(32)):
        tried = (found + (1 << bit)).clamp(max=_LARGEST_BITS)
        found = torch.where((_number(tried) - means) / divisors <= trees.threshold, tried, found)
    trees.threshold.detach().copy_(_number(found) * (trees.column != 0))


def _number(places: Tensor) -> Tensor:
    """The float32 at each place in their order, with 0 at 0."""
    return places.abs().int().view(torch.float32) * places.sign()


def _fill(trees: Trees, place: int, mean: float) -> float:
    """A number that every split of a column sends the way of its mean."""
    cuts = trees.threshold.detach()[trees.column.abs() == place + 1].sort().values
    ends = torch.cat([cuts, cuts[-1:].nextafter(torch.tensor(torch.inf)) if len(cuts) else torch.zeros(1)])
    return float(ends[(cuts < mean).sum()])
