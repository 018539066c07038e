"""Counts the examples that a trainer trains on, which are a site's weight in the mean.

A batch alone can mislead, since a list may hold examples or fields. So its loader is asked too.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence
from torch.utils.data import BatchSampler, default_collate, default_convert

from p2pfl.text import log_note

__all__ = ["ExampleCounter", "length_of"]

log = logging.getLogger("p2pfl.app")

_MOST_REPEATS = 2  # of an example in an epoch, by a sampler that balances classes


class ExampleCounter:
    """Counts the examples of batches, and says so once if it has to estimate."""

    def __init__(self, replicas: float = 1) -> None:
        self.replicas = replicas
        """The ranks that get different batches. Under tensor parallelism, several get the same."""
        self._has_told = False
        self._totals: dict[
            int, tuple[int, int]
        ] = {}  # the batches and examples of each loader with a sampler of its own

    def count(self, batch: Any, loader: Any, index: int | None = None) -> float:
        """`index`: the batch's number in its epoch, if the loader's sampler serves only this rank."""
        sampler: Any = getattr(loader, "batch_sampler", None)
        sampler = getattr(sampler, "batch_sampler", sampler)  # accelerate wraps it
        full: int = sampler.batch_size if type(sampler) is BatchSampler else 0
        collate = getattr(loader, "collate_fn", None)
        try:
            if stated := _stated_size(batch):
                return stated
            sizes = _sizes(batch, is_stacked=collate in (default_collate, default_convert))
        except KeyError, RuntimeError:  # a dict that serves its keys as attributes; a nested tensor
            sizes = []
        if (sampler is None or full == 1) and _has_single_label(batch):
            return 1
        if full == 1 and len(sizes) == 1 and not _has_axis(batch, 1):  # the data set's items are whole batches
            return sizes[0]
        if full and index is not None and (rows := length_of(sampler.sampler)):
            drawn: int = min(full, rows - index % len(sampler) * full)
            has_dropped_some = len(sizes) == 1 and 1 < sizes[0] < drawn and not _has_axis(batch, drawn)
            return sizes[0] if has_dropped_some else drawn
        if full and sizes[:1] == [full]:
            return full
        is_clear = bool(sizes) and (len(sizes) == 1 or not _may_list_examples(batch))
        if is_clear and (full or sampler is None or self._fits_epoch(sizes[0], loader)):
            return min(sizes[0], full or sizes[0])
        return self._estimate(batch, loader, full)

    def _fits_epoch(self, size: int, loader: Any) -> bool:
        """False from the time when the counts have far outgrown the data set, as if the first axis is time."""
        batches, examples = self._totals.get(id(loader), (0, 0))
        self._totals[id(loader)] = batches + 1, examples + size
        rows = length_of(loader.dataset)
        steps = length_of(loader)
        return not (rows and steps) or examples + size <= _MOST_REPEATS * rows * (1 + batches // steps)

    def _estimate(self, batch: Any, loader: Any, full: int) -> float:
        estimate = full or length_of(getattr(loader, "dataset", None)) / (length_of(loader) or 1) / self.replicas or 1
        if not self._has_told:
            self._has_told = True
            log_note(
                log,
                f"note: the examples in a batch of type {type(batch).__name__} cannot be counted, so each counts as "
                f"{estimate:g} in this site's weight; let collate_fn return a dict with one row for each example",
            )
        return estimate

    def of_site(self, own: float, mean: Callable[[Tensor], Any], device: torch.device) -> int:
        """The examples of all ranks, which must all call this. `mean`: averages a tensor over them."""
        return round(float(mean(torch.tensor(own, dtype=torch.float32, device=device))) * self.replicas)


def length_of(data: Any) -> int:
    """0 if it has none."""
    try:
        return len(data)
    except TypeError, NotImplementedError:
        return 0


def _stated_size(batch: Any) -> int:
    """The size of a batch that joins graphs or texts, and marks where each begins; else 0."""
    if isinstance(batch, PackedSequence):
        return int(batch.batch_sizes[0])
    for name in ("batch_size", "num_graphs"):
        if isinstance(size := getattr(batch, name, None), int):
            return size
    if isinstance(batch, Mapping):
        if isinstance(bounds := batch.get("cu_seq_lens_q"), Tensor):
            return bounds.numel() - 1
        if any(length_of(batch.get(name)) > 1 for name in ("input_ids", "inputs_embeds")):  # rows may share positions
            return 0
        if isinstance(numbers := batch.get("seq_idx"), Tensor):
            return int(numbers.max()) + 1
        if isinstance(places := batch.get("position_ids"), Tensor) and places.ndim == 2 and len(places) == 1:
            return int((places[0, :-1].eq(0) & places[0, 1:].eq(1)).sum())  # padding has zeros too
    return 0


def _has_single_label(batch: Any) -> bool:
    """Whether it is one image and its class, without an axis for the batch."""
    if not isinstance(batch, list | tuple) or len(batch) != 2 or getattr(batch[0], "ndim", 0) != 3:
        return False
    return isinstance(batch[1], int | float) or getattr(batch[1], "ndim", None) == 0


def _sizes(part: Any, *, is_stacked: bool, is_whole: bool = True) -> list[int]:
    """The numbers of examples that a part of a batch may have, the likeliest first."""
    if stated := _stated_size(part):
        return [stated]
    if isinstance(part, Mapping) and "input_ids" in part:  # beside it may be the patches of all images
        return [len(part["input_ids"])] if is_whole or getattr(part["input_ids"], "ndim", 1) > 1 else []
    if hasattr(part, "shape"):
        return [size for size in part.shape[:1] if size]  # images without objects have no boxes
    found = [sizes for each in _parts(part) if (sizes := _sizes(each, is_stacked=is_stacked, is_whole=False))]
    common = [size for size in found[0] if all(size in sizes for sizes in found)] if found else []
    may_be_examples = _may_list_examples(part) if is_whole and found else _is_uniform(part)
    if may_be_examples and not (is_stacked and found):
        return list(dict.fromkeys([len(part), *common]))
    return common


def _may_list_examples(batch: Any) -> bool:
    """A tuple, or a few tensors such as inputs, mask and targets, are fields. But three axes may be an image."""
    return isinstance(batch, list) and _is_uniform(batch) and (len(batch) > 3 or getattr(batch[0], "ndim", 3) == 3)


def _is_uniform(part: Any) -> bool:
    return isinstance(part, list | tuple) and len({_kind(each) for each in part}) == 1


def _kind(part: Any) -> tuple[Any, ...]:
    return type(part), getattr(part, "ndim", None), getattr(part, "dtype", None), *map(_kind, _parts(part)[:1])


def _has_axis(part: Any, size: int) -> bool:
    """Sequences may have time as their first axis, and the examples as their second."""
    return size in getattr(part, "shape", ())[:2] or any(_has_axis(each, size) for each in _parts(part))


def _parts(part: Any) -> list[Any]:
    if isinstance(part, Mapping):
        return list(part.values())
    if is_dataclass(part):
        return [getattr(part, each.name) for each in fields(part)]
    return list(part) if isinstance(part, list | tuple) else []
