"""Finds out whether a user's `Dataset` gives other examples each time, which reading it once would freeze."""

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from p2pfl.data.arrays.streams import Given, is_stream
from p2pfl.modules.pytrees import tree_leaves

__all__ = ["draws_anew", "frozen_notes", "indexed", "parts_of"]

_TRIED = 32  # examples that are read twice; a change of one in five is missed by one trial in 200,000


def indexed(part: Any) -> Any:
    """The data set whose items can be read by their numbers: this one, or that of a DataLoader; else None."""
    found = part.dataset if isinstance(part, DataLoader) else part
    has_places = hasattr(found, "__getitem__") and hasattr(found, "__len__")
    return found if has_places and not isinstance(found, IterableDataset) else None


def parts_of(value: Any) -> list[Any]:
    """The sources in what a function has returned: the one for training, and perhaps one for testing."""
    pair = isinstance(value, tuple | list) and len(value) == 2 and all(map(is_stream, value))
    return list(value) if pair else [value] if is_stream(value) else []


def frozen_notes(given: Given) -> tuple[str, ...]:
    """A note if the training examples are drawn at random. Call it after they were read, because it may draw."""
    if not any(map(draws_anew, parts_of(given.value)[:1])):
        return ()
    frozen = f"{given.name} draws at random, but is read once, so its augmentation is frozen"
    return (f"{frozen}; set data.live = true to read it anew for every batch",)


def draws_anew(part: Any) -> bool:
    """Whether the items of a `Dataset`, or the batches that a `DataLoader` makes of them, differ in two readings."""
    examples = indexed(part)
    if examples is None or (isinstance(examples, list) and examples is part) or not len(examples):
        return False
    places = np.linspace(0, len(examples) - 1, _TRIED).astype(int).tolist()

    def read() -> list[Any]:
        items = [examples[place] for place in places]
        batched = isinstance(part, DataLoader) and part.batch_sampler is not None
        return tree_leaves(part.collate_fn(items) if batched else items)

    try:
        first, second = read(), read()
    except Exception:  # noqa: BLE001 - all examples were read already, and this second reading is only for a note
        return False
    return len(first) != len(second) or not all(map(_same, first, second, strict=True))


def _same(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return torch.equal(one, other)
    return not (hasattr(one, "__array__") or isinstance(one, int | float)) or np.array_equal(one, other)
