"""The test rows of a simulated course whose sites each bring their own."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.modules.pytrees import tree_leaves

__all__ = ["is_same", "joined_tests"]

_COMPARED = 64  # examples of two stores


def joined_tests(datasets: Iterable[Dataset]) -> tuple[Shard, ...]:
    """The test rows of all sites. Rows of one tensor become one part, so that AUC, F1 and RMSE are exact."""
    parts = [each.test for each in datasets if len(each.test_indices)]
    if all(is_same(parts[0], other) for other in parts[1:]):  # all have read the same file
        return tuple(parts[:1])
    if all(_can_join(parts[0].dataset, part.dataset) for part in parts):
        return (_joined(parts).test,)
    return tuple(parts)


def is_same(one: Shard, other: Shard) -> bool:
    """Whether two shards have equal examples."""
    if one.dataset.own_users != other.dataset.own_users or not torch.equal(one.labels, other.labels):
        return False
    count = len(one) if one.dataset.store is None else _COMPARED
    first, second = (tree_leaves(each.batch(each.indices[:count]).inputs) for each in (one, other))
    pairs = zip(first, second, strict=True)
    return all(isinstance(a, Tensor) and torch.equal(a.to_dense(), b.to_dense()) for a, b in pairs)


def _can_join(first: Dataset, other: Dataset) -> bool:
    if other.store is not None or other.on_disk or other.task == "contrastive":  # a probe needs the training rows
        return False
    return _form(first) == _form(other)


def _form(dataset: Dataset) -> tuple[object, ...]:
    return dataset.x.shape[1:], dataset.x.dtype, dataset.y.shape[1:], dataset.y.dtype, dataset.label_scale


def _joined(parts: Sequence[Shard]) -> Dataset:
    first = parts[0].dataset
    x = torch.cat([part.dataset.x[part.indices] for part in parts])
    y = torch.cat([part.dataset.y[part.indices] for part in parts])
    rows = torch.arange(len(y))
    return Dataset(
        first.name, x, y, first.classes, rows[:0], rows, vocabulary=first.vocabulary, features=first.features,
        sizes=first.sizes, scaling=first.scaling, standardised=first.standardised, label_scale=first.label_scale,
        task=first.task,
    )  # fmt: skip
