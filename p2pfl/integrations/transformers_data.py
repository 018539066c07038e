"""Continues the data of Hugging Face's `Trainer` at its step count, as it does itself only for a checkpoint."""

import math
import os
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

import torch
from accelerate import skip_first_batches  # type: ignore[import-untyped]  # it has no types
from torch.utils.data import DataLoader
from transformers.trainer_utils import has_length

__all__ = ["ContinuedEpochs"]

_NO_CHECKPOINT = os.devnull  # the trainer skips batches only if it resumes, and finds no random generators in here


class ContinuedEpochs:
    """Stands in for `Trainer._run_epoch`. The first epoch is the one with the trainer's step, and begins there."""

    def __init__(self, trainer: Any, *, is_moved: bool) -> None:
        """`is_moved`: whether the step is beyond the checkpoint, whose random generators are then out of date."""
        self.ignored_keys: list[str] | None = None
        """The `ignore_keys_for_eval` of `Trainer.train`, which callbacks are not told."""
        self._trainer = trainer
        self._run_epoch = trainer._run_epoch
        self._accumulation: int = trainer.args.gradient_accumulation_steps
        self._is_moved = is_moved
        self._skipped_epochs: int | None = None

    def __call__(self, *, epoch: int, **given: Any) -> Any:
        self.ignored_keys = given.get("ignore_keys_for_eval")
        if self._skipped_epochs is not None:
            return self._run_epoch(**given | {"epoch": epoch + self._skipped_epochs, "resume_from_checkpoint": None})
        loader = given["train_dataloader"]
        step = self._trainer.state.global_step
        first, steps = divmod(step, given["num_update_steps_per_epoch"])
        if self._trainer.args.ignore_data_skip:
            steps = 0
        _set_epoch(loader, first)  # among several ranks, the loader that skips does not reach the sampler
        if steps and not (has_length(loader) and isinstance(loader, DataLoader)):
            first, given["train_dataloader"] = self._stream_after(loader, first, steps)
            steps = 0
        if self._is_moved:
            given["resume_from_checkpoint"] = _NO_CHECKPOINT
        self._skipped_epochs = first - epoch
        place = {"epochs_trained": first, "steps_trained_in_current_epoch": steps * self._accumulation}
        if not (self._is_moved and steps):
            return self._run_epoch(epoch=first, **given | place)
        # A loader draws a seed when an epoch begins. Within an epoch, that draw would change the later dropout.
        generator = torch.get_rng_state()
        self._trainer._load_rng_state = lambda _checkpoint: torch.set_rng_state(generator)
        try:
            return self._run_epoch(epoch=first, **given | place)
        finally:
            del self._trainer._load_rng_state

    def _stream_after(self, loader: Any, epoch: int, steps: int) -> tuple[int, Iterator[Any]]:
        """The epoch so many steps later, and its remaining batches. A stream shows its length only when it ends."""
        while True:
            rest = self._batches(loader, epoch, steps * self._accumulation)
            if (following := list(islice(rest, 1))) or not steps:
                return epoch, chain(following, rest)
            batches = sum(1 for _ in self._batches(loader, epoch, 0))
            epochs, steps = divmod(steps, max(1, math.ceil(batches / self._accumulation)))
            epoch += epochs

    def _batches(self, loader: Any, epoch: int, skipped: int) -> Iterator[Any]:
        _set_epoch(loader, epoch)
        if not (skipped and isinstance(loader, DataLoader)):
            return islice(loader, skipped, None)
        resumed = getattr(self._trainer, "get_resumed_dataloader", skip_first_batches)(loader, skipped)
        _set_epoch(resumed, epoch)
        batches: Iterator[Any] = iter(resumed)
        return batches


def _set_epoch(loader: Any, epoch: int) -> None:
    """On the loader, and on a batch sampler that accelerate has wrapped."""
    for each in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
        if each is not None and hasattr(each, "set_epoch"):
            each.set_epoch(epoch)
