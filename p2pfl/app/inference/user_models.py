"""Predicts ratings in a simulation in which the vectors of users, or those of items, stay at their clients."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

import torch
from torch import Tensor

from p2pfl.app.course.run_files import SEATS, is_of_hosts
from p2pfl.app.inference.predictions import outputs_of
from p2pfl.app.inference.trained_model import (
    TrainedModel,
    course_of,
    inputs_in,
    prepared_again,
    read_weights,
    trains_in_part,
)
from p2pfl.errors import require

__all__ = ["has_user_models", "outputs_by_user"]


def has_user_models(folder: Path, code: Collection[str]) -> bool:
    """Whether each client has a model for its own users only, and the folder has them all."""
    if is_of_hosts(folder) or not (folder / SEATS).exists():
        return False
    config = course_of(folder, code)
    return trains_in_part(config) and any(part.kind.sizes for part in inputs_in(folder, config).values())


def outputs_by_user(trained: TrainedModel, x: Tensor) -> Tensor:
    """The rating of each pair of a user and an item in `x`, by the model of the client that has the user's ratings.

    If only the vectors of items stay at the clients, it is the client that has the item's ratings.
    """
    setup, patterns = prepared_again(trained.folder, trained.config), trained.config.shape.settings.private
    names = (name for name, _, _ in trained.model.layout.schema)
    private = {name.partition(".")[0] for name in names if any(fnmatchcase(name, each) for each in patterns)}
    column, things = (1, "items") if "item" in private and "user" not in private else (0, "users")
    known, asked = setup.dataset.x[:, column], x[:, column].tolist()
    homes = {each: seat for seat, shard in setup.shards.items() for each in set(known[shard.indices].tolist())}
    absent = sum(each not in homes for each in asked)
    require(not absent, f"{absent} rows have {things} for which no client has trained; remove these rows")
    seats = torch.tensor([homes[each] for each in asked])
    found = torch.empty(len(x))
    for seat in sorted(set(seats.tolist())):
        params = read_weights(trained.model, trained.folder / SEATS, f"{seat}.")
        found[seats == seat] = outputs_of(replace(trained, params=params), x[seats == seat])
    return found
