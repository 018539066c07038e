"""Keeps the examples of a user's `Dataset` or `DataLoader` apart, as DP-SGD needs: each is read once, and alone."""

import copy
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, default_collate

from p2pfl.errors import require

__all__ = ["refuse_repeats", "watched_loader"]


def watched_loader(loader: DataLoader[Any], drawn: list[Any]) -> DataLoader[Any]:
    """A copy of a loader for one pass, which adds the places that it reads to `drawn`.

    A collate function of the user gets single examples, since it might mix them.
    """
    batched, placed = loader.batch_sampler is not None, not isinstance(loader.dataset, IterableDataset)

    def noted(sampler: Iterable[Any]) -> Iterator[Any]:
        for places in sampler:
            drawn.extend(np.ravel(places).tolist() if placed else ())
            yield from ([at] for at in places) if batched and loader.collate_fn is not default_collate else [places]

    watched, name = copy.copy(loader), "batch_sampler" if batched else "sampler"
    workers = loader.num_workers if placed else 0  # each worker would go through all of an IterableDataset
    vars(watched).update({name: noted(getattr(loader, name))}, num_workers=workers, persistent_workers=False)
    return watched


def refuse_repeats(name: str, examples: Any, places: Sequence[Any]) -> None:
    """Raise ConfigError if two places of a data set are the same example."""
    copies = len(places) - len({_identity(examples, place) for place in places})
    require(
        not copies,
        f"privacy.unit is 'example', but {name} repeats examples ({copies} copies), by a sampler, a Subset or a "
        "ConcatDataset, and epsilon would not hold for them; give each once, and use class weights in model.loss",
    )


def _identity(examples: Any, place: Any) -> object:
    if isinstance(examples, Subset):
        return _identity(examples.dataset, int(examples.indices[place]))
    if isinstance(examples, ConcatDataset):
        part = bisect_right(examples.cumulative_sizes, place)
        return _identity(examples.datasets[part], place - (examples.cumulative_sizes[part - 1] if part else 0))
    return id(examples[place]) if isinstance(examples, list) else (id(examples), place)
