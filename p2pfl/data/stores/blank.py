"""Examples of zeros that fit a schema, to build the model of a host without data."""

from dataclasses import replace

import torch

from p2pfl.data.dataset import Dataset, Store
from p2pfl.data.schema import DataSchema, level_of
from p2pfl.data.stores.fields import Fields
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.data.stores.small_graphs import SmallGraphs

__all__ = ["blank_of"]

_LENGTH = 8  # of an uneven field


def blank_of(kind: DataSchema) -> Dataset:
    """Two such examples. Raises ConfigError if the shape is unknown."""
    kind.check()
    length = _LENGTH + (len(kind.classes) == _LENGTH)  # so that the axis of the classes can be told
    store: Store | None = None
    if SmallGraphs.describes(kind.fields):
        store = SmallGraphs.blank(kind.fields)
    elif level_of(kind.fields):
        store = replace(LinkedStore.blank(kind.fields), node_hash=kind.node_hash)
    elif kind.fields:
        store = Fields.blank(kind.fields, length)
    x = torch.zeros(2, *kind.shape, dtype=torch.int64 if kind.codes else torch.float32)
    named = bool(kind.classes or kind.vocabulary)
    targets = (size or length for size in kind.targets)
    y = torch.full((2, *targets), kind.level, dtype=torch.int64 if named else torch.float32)
    rows = torch.arange(2)
    return Dataset(
        "no data",
        x if store is None else rows,
        y,
        kind.classes,
        rows,
        rows[:0],
        vocabulary=kind.vocabulary,
        features=kind.features,
        column_order=kind.column_order,
        sizes=kind.sizes,
        items=kind.items,
        scaling=kind.scaling,
        fills=kind.fills,
        label_scale=kind.label_scale,
        pooled_rows=kind.rows,
        dates=kind.dates,
        store=store,
        task=kind.task,
    )
