"""Reads the dicts without a label that a function of the user gives, for a prediction."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from p2pfl.app.course.building.own_data import given_by
from p2pfl.app.inference.trained_model import TrainedModel
from p2pfl.data.arrays.field_rows import FieldRows
from p2pfl.data.arrays.items import as_array, inputs_of_item
from p2pfl.data.arrays.streams import Given, items_of
from p2pfl.data.dataset import Dataset
from p2pfl.data.schema import FieldKind
from p2pfl.data.stores.fields import Fields, Uneven, field_kind
from p2pfl.errors import require
from p2pfl.learn.seeded import seeded

__all__ = ["unlabelled_examples"]


def unlabelled_examples(source: str, trained: TrainedModel) -> Dataset:
    """All examples as the test part of a data set, not scaled. Its labels mean nothing.

    Raises ConfigError if the fields are not those of the run.
    """
    spec, kind = trained.config.data, trained.kind
    with seeded(trained.config.seed), closing(FieldRows(source)) as read:
        for example in _examples(given_by(source, trained.config.seed)):
            inputs = inputs_of_item(source, {key: value for key, value in example.items() if key != spec.group}, spec)
            fields = inputs if isinstance(inputs, Mapping) else {"0": inputs}
            read.add({key: as_array(source, key, value)[None] for key, value in fields.items()}, 1)
        require(len(read) > 0, f"{source} gives no examples; check what it reads")
        found, rows = read.store(None).tensors, torch.arange(len(read))
    theirs = ", ".join(map(str, kind.fields)) or "one tensor"
    other = f"{source} has the fields {', '.join(str(field_kind(*each)) for each in found.items())}, but the run has"
    other += f" {theirs}; give the same, and no others but those in data.drop"
    if not kind.fields:
        x = found.get("0")
        require(isinstance(x, Tensor), other)
        assert isinstance(x, Tensor), "it was checked"
        return Dataset(source, x if kind.codes else x.float(), rows, (), rows[:0], rows)
    require(found.keys() == {each.name for each in kind.fields}, other)
    store = Fields({each.name: _like(each, found[each.name]) for each in kind.fields})
    require(all(map(FieldKind.suits, store.fields, kind.fields)), other)
    return Dataset(source, rows, rows, (), rows[:0], rows, store=store)


def _examples(given: Given) -> Iterator[Mapping[Any, Any]]:
    """The single examples. A `DataLoader` gives dicts of columns, and a function may return one."""
    in_columns = isinstance(given.value, Mapping | DataLoader)
    for item in [given.value] if isinstance(given.value, Mapping) else items_of(given, given.value):
        require(isinstance(item, Mapping), f"{given.name} gives a {type(item).__name__}; give only dicts of inputs")
        if not in_columns:
            yield item
            continue
        sizes = {len(each) if isinstance(each, list | tuple) or np.ndim(each) else -1 for each in item.values()}
        require(len(sizes) == 1 and -1 not in sizes, f"{given.name} needs a value for each example in every field")
        yield from (dict(zip(item, values, strict=True)) for values in zip(*item.values(), strict=True))


def _like(kind: FieldKind, values: Tensor | Uneven) -> Tensor | Uneven:
    """A field that was uneven in the training keeps its mask, even if all new examples have one length."""
    lost = kind.shape[:1] == (0,) and isinstance(values, Tensor) and values.dim() > 1
    return Uneven.of(values.unbind()) if lost and isinstance(values, Tensor) else values
