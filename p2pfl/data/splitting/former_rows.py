"""Recognises the rows that a run has used before, wherever they are now, and keeps each in its part."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.draws import Flags, Keys, mixed, row_keys
from p2pfl.data.names import columns_of, matches, value_key
from p2pfl.data.rating_ids import PAIR
from p2pfl.data.row_history import RowHistory, RowUse, UsedRows, held_again
from p2pfl.errors import require

__all__ = ["with_former_parts", "with_former_validation", "with_keys"]

_AT_ONCE = 1 << 20  # numbers; data on disk may be larger than memory
_MEND = "add rows, restore the former data, or start a new run with --fresh"


def with_keys(dataset: Dataset, features: Sequence[str] = ()) -> Dataset:
    """The data set with keys that only show a change. It must not be scaled yet. `features`: those of the course."""
    return replace(dataset, history=RowHistory(_keys(dataset, features), None))


def with_former_parts(dataset: Dataset, used: UsedRows, features: Sequence[str]) -> Dataset:
    """The data set in which the `used` rows are in their former parts. Raises ConfigError if a part becomes too small.

    Graphs, stores and ratings without ids only get keys: their rows are numbers that mean something else in other data.
    """
    if dataset.store is not None or dataset.edges is not None or (dataset.sizes and not dataset.ids):
        return with_keys(dataset, features)
    keys = _keys(dataset, features)
    former = used.uses_of(keys)
    dataset = replace(dataset, history=RowHistory(keys, former))
    rows = torch.cat([dataset.train_indices, dataset.test_indices])
    drawn = np.arange(len(rows)) >= len(dataset.train_indices)
    uses = former[rows.numpy()]
    barred = (uses == RowUse.TRAINING) | (uses == RowUse.VALIDATION)
    held = held_again(drawn, Shard(dataset, rows).row_units, barred=barred, held=uses == RowUse.TEST)
    if np.array_equal(held, drawn):
        return dataset
    changed = f"{dataset.name} has changed since this run began"
    require(bool(held.any()), f"{changed}, and has no test row that the run has not trained on; {_MEND}")
    require(int((~held).sum()) > 1, f"{changed}, and only its test rows are left; {_MEND}")
    is_test = torch.from_numpy(held)
    return replace(dataset, train_indices=rows[~is_test].sort().values, test_indices=rows[is_test].sort().values)


def with_former_validation(training: Shard, validation: Shard) -> tuple[Shard, Shard]:
    """The two parts of `Shard.split`, with the rows that the run has used in their former ones. Raises ConfigError."""
    history = training.dataset.history
    if history is None or history.former is None:
        return training, validation
    whole = replace(training, indices=torch.cat([training.indices, validation.indices]))
    drawn = np.arange(len(whole)) >= len(training)
    uses = history.former[whole.indices.numpy()]
    held = held_again(drawn, whole.row_units, barred=uses == RowUse.TRAINING, held=uses == RowUse.VALIDATION)
    if np.array_equal(held, drawn):
        return training, validation
    changed = f"{training.dataset.name} has changed since this run began"
    require(0 < int(held.sum()) < len(held), f"{changed}, and partition.holdout cannot divide the rest fairly; {_MEND}")
    return whole.take(~held), whole.take(held)


def _keys(dataset: Dataset, features: Sequence[str]) -> Keys:
    """A key for each row. Other rows do not change it, except that equal ones are numbered in their order."""
    if dataset.sizes and dataset.ids:
        users, items = (
            _hashes_of_names(dataset.ids[kind].names)[dataset.x[:, at].numpy()] for at, kind in enumerate(PAIR)
        )
        keys = mixed(users) ^ items
    else:
        keys = _hashes(dataset.x, _factors_of_inputs(dataset, features), dataset.gaps)
    if dataset.row_classes:
        labels = _hashes_of_names(dataset.classes).take(dataset.y.numpy(), mode="clip")  # negative: no label
    else:
        labels = _hashes(dataset.y, _factors(dataset.y), {})
    keys = mixed(mixed(keys) ^ labels)
    if dataset.row_units is not None and dataset.row_units.kind == "times":
        keys ^= row_keys([dataset.row_units.keys], len(keys))
    order = np.argsort(keys, kind="stable")
    copies = np.empty(len(keys), np.uint64)
    copies[order] = np.arange(len(keys)) - keys[order].searchsorted(keys[order])
    return mixed(keys + copies)


def _factors_of_inputs(dataset: Dataset, features: Sequence[str]) -> Keys:
    """A factor for each feature. In a table it follows from the name, and is 0 for a column that the course lacks."""
    if not dataset.columns or dataset.store is not None or dataset.x.shape[1:] != (len(dataset.features),):
        return _factors(dataset.x)
    factors = _hashes_of_names(dataset.features)
    own = columns_of(dataset.features, (column.name for column in dataset.columns))
    wanted = set(matches(columns_of(features or dataset.features, own), own).values())
    for name in own.keys() - wanted:
        unused = {name, *(f"{name}={value}" for value in own[name])}
        factors[[feature in unused for feature in dataset.features]] = 0
    return factors


def _factors(values: Tensor) -> Keys:
    return mixed(np.arange(values[:1].numel(), dtype=np.uint64))


def _hashes_of_names(names: Sequence[str]) -> Keys:
    digests = (hashlib.sha256(value_key(name).encode()).digest()[:8] for name in names)
    return np.array([int.from_bytes(digest) for digest in digests], np.uint64)


def _hashes(values: Tensor, factors: Keys, gaps: Mapping[int, Flags]) -> Keys:
    """The sum of the bits of each row's numbers, each times its factor. So a new category changes no other row.

    `gaps`: the rows of each feature that were filled. Their number is the mean of the others, so it does not count.
    """
    step = max(1, _AT_ONCE // max(1, len(factors)))
    hashes = np.empty(len(values), np.uint64)
    for start in range(0, len(values), step):
        block = values[start : start + step]
        cells = block.reshape(len(block), -1).float().numpy() + np.float32(0)  # a copy, without -0.0
        for place, rows in gaps.items():
            cells[rows[start : start + step], place] = np.inf
        hashes[start : start + step] = cells.view(np.uint32).astype(np.uint64) @ factors
    return hashes
