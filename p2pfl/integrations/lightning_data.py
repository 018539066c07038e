"""Continues the data of a Lightning trainer at its step. Lightning itself begins them anew, also after a checkpoint."""

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

from p2pfl.integrations.lightning_progress import advance, move_schedules, set_counts, skip_epochs

__all__ = ["DataPlace"]


class DataPlace:
    """The epoch and the batch with which a fit begins. Make it in `on_train_start`, move it, and then call `seek`.

    Lightning resumes in many ways, by the hook that has saved the checkpoint. Here it always begins an epoch.
    """

    def __init__(self, trainer: Any, first_epoch: int) -> None:
        """`first_epoch`: the one at which the schedulers of this fit begin."""
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self._loop = trainer.fit_loop.epoch_loop
        self._first_epoch = first_epoch
        self._is_automatic = trainer.lightning_module.automatic_optimization
        epoch, batches = self._own_place()
        self._drawn_epochs = 0 if trainer.ckpt_path else epoch  # whose orders this process has drawn
        self._steps = batches // trainer.accumulate_grad_batches  # that are done in the epoch
        has_restored_loaders = self._fit.restarting and self._fit._combined_loader._state_dicts()
        self._restored_batches = batches if has_restored_loaders else 0  # which such loaders skip by themselves
        self._begin_epoch(epoch)
        set_counts(self._loop.batch_progress.total, self._loop.batch_progress.total.processed - batches)
        if self._is_automatic:
            self._loop._batches_that_stepped = trainer.global_step
        for loop in (self._fit, self._loop, self._loop.val_loop):
            loop._restarting = False
            if hasattr(loop, "on_iteration_done"):  # from 2.5 on, it forgets the stage of the restart
                loop.on_iteration_done()

    def move_by_epochs(self, epochs: int) -> None:
        """Go to the start of a later epoch."""
        if epochs:
            skip_epochs(self._trainer, epochs)
            self._move_schedules(epochs)
            self._steps = 0
            if self._restored_batches:  # a loader that applies its state at its first batch would apply it there
                _skip(self._fit._data_fetcher, 1)
            self._restored_batches = 0

    def move_by_steps(self, steps: int) -> None:
        """In manual optimization, each optimizer is taken to step once for each batch."""
        self._steps += steps if self._is_automatic else steps // max(1, len(self._trainer.optimizers))
        if 0 < self._trainer.num_training_batches < math.inf:
            self._carry(self._trainer.num_training_batches)

    def seek(self) -> None:
        """Make the first epoch begin at this place. Lightning has no hook between its iterator and its first batch."""
        self._draw_orders()
        self._loop.on_run_start = self._start_epoch

    def _own_place(self) -> tuple[int, int]:
        epochs = self._fit.epoch_progress  # Lightning 2.4 has taken back the `current` starts
        progress = self._loop.batch_progress
        batches = progress.current.processed
        if not (self._trainer.ckpt_path and batches):
            return epochs.current.processed, 0
        if progress.is_last_batch and batches == progress.current.ready:
            return epochs.total.started, 0
        return epochs.total.started - 1, batches

    def _begin_epoch(self, epoch: int) -> None:
        set_counts(self._fit.epoch_progress.total, epoch)
        set_counts(self._fit.epoch_progress.current, epoch)
        self._loop.batch_progress.reset_on_run()

    def _move_schedules(self, skipped: int) -> None:
        epochs = self._trainer.current_epoch - self._first_epoch
        move_schedules(self._trainer, "epoch", epochs - skipped, epochs)

    def _carry(self, epoch_batches: int) -> None:
        """Turn the steps that fill whole epochs into epochs."""
        epochs, steps = divmod(self._steps, math.ceil(epoch_batches / self._trainer.accumulate_grad_batches))
        self.move_by_epochs(epochs)
        self._steps = steps
        advance(self._loop.batch_progress.total, epochs * epoch_batches)

    def _draw_orders(self) -> None:
        """A loader's own generator gives the order of an epoch only after it has given all before."""
        loaders = self._fit._combined_loader.flattened
        owners = [*loaders, *(getattr(each, "sampler", None) for each in loaders)]
        fetcher = self._fit._data_fetcher
        if any(getattr(each, "generator", None) is not None for each in owners) and _has_indices(fetcher):
            for epoch in range(self._drawn_epochs, self._trainer.current_epoch):
                if epoch:  # as Lightning does
                    iter(fetcher)
                _skip(fetcher, fetcher.length)

    def _start_epoch(self, fetcher: Any) -> None:
        del self._loop.on_run_start
        # A loader draws a seed when an epoch begins. Within an epoch, that draw would change the later dropout.
        with torch.random.fork_rng(devices=[], enabled=self._steps > 0):
            self._skip_to_place(fetcher)

    def _skip_to_place(self, fetcher: Any) -> None:
        self._loop._restarting = self._restored_batches > 0  # then it keeps its iterator
        self._loop.on_run_start(fetcher)
        self._loop._restarting = False
        fetcher.fetched += self._restored_batches
        while True:
            wanted = self._steps * self._trainer.accumulate_grad_batches
            batches = self._restored_batches + _skip(fetcher, max(0, wanted - self._restored_batches))
            if not (fetcher.done and 0 < batches <= wanted):
                break
            self._carry(batches)  # a stream shows its length only when it ends
            self._begin_epoch(self._trainer.current_epoch)
            self._fit.on_advance_start()
            fetcher.setup(self._fit._combined_loader)
            iter(fetcher)
        advance(self._loop.batch_progress.current, batches)
        advance(self._loop.batch_progress.total, batches)


def _has_indices(fetcher: Any) -> bool:
    """Whether all loaders are torch's own, and read their examples by index."""
    kinds = (_SingleProcessDataLoaderIter, _MultiProcessingDataLoaderIter)
    iterators = fetcher.combined_loader._iterator.iterators
    are_indexed = all(type(each) in kinds and not isinstance(each._dataset, IterableDataset) for each in iterators)
    return are_indexed and fetcher.length is not None


def _skip(fetcher: Any, count: int) -> int:
    """Drop up to so many batches of a new iterator, if possible without loading them. Returns their number."""
    if not _has_indices(fetcher):
        return _drop(getattr(fetcher, "iterator_wrapper", fetcher), count)
    combined = fetcher.combined_loader
    iterators = combined._iterator.iterators
    count = min(count, fetcher.length - fetcher.fetched)
    for number, loader in enumerate(combined.flattened):
        left = count - _drop_indices(iterators[number], count)
        while left and combined._mode == "max_size_cycle":  # a shorter loader starts over
            iterators[number] = iter(loader)
            left -= _drop_indices(iterators[number], left) or left
    combined._iterator._idx += count
    fetcher.fetched += count
    fetcher.done = fetcher.fetched >= fetcher.length
    return count


def _drop_indices(iterator: Any, count: int) -> int:
    prefetched = min(count, getattr(iterator, "_send_idx", 0))  # workers have their indices already
    return _drop(iterator._sampler_iter, count - prefetched) + _drop(iterator, prefetched)


def _drop(items: Iterator[Any], count: int) -> int:
    """Unlike `islice`, it calls no `iter`, with which a fetcher would start over."""
    for dropped in range(count):
        try:
            next(items)
        except StopIteration:
            return dropped
    return count
