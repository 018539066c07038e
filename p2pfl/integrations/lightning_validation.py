"""Measures the metrics of a Lightning trainer in the middle of its fit, so that they can be pooled."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from p2pfl.integrations.examples import ExampleCounter
from p2pfl.integrations.lightning_progress import library_of, replace_attribute
from p2pfl.integrations.metrics import Measured
from p2pfl.sums.trees.torch_metrics import has_summed_states, named_states, with_states

__all__ = ["RoundMetrics", "has_validation_rows", "over_ranks"]


class RoundMetrics:
    """Reads the metrics that the module logs in one fit, at the end of each round."""

    def __init__(self, trainer: Any, named: Collection[str], monitored: Collection[str]) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._names = {*named, *monitored}
        self._has_monitors = bool(monitored)
        self._needs_validation = trainer.enable_validation
        self._of_training: dict[str, Measured] = {}  # the newest, since a stop may leave a last round without steps
        self._skipping = ExitStack()

    def measure(self, examples: float, *, is_after_batch: bool) -> dict[str, Measured]:
        """`examples`: those of this rank's training. `is_after_batch`: whether the trainer may validate next."""
        if self._has_monitors:
            for on_step in (True, False):  # the value of the epoch so far replaces that of the last batch
                for name, value, result in _logged(self._loop._results, on_step=on_step):
                    states = None if on_step else self._states(name, result)
                    self._of_training[name] = over_ranks(self._trainer, Measured(value, examples, states))
        if not self._needs_validation:
            return self._of_training
        fetcher = self._trainer.fit_loop._data_fetcher
        is_due = self._has_monitors and is_after_batch and self._loop._should_check_val_fx(fetcher)
        found = self._validate(self._trainer.callbacks if is_due else [])
        if is_due:  # this was the trainer's own validation
            replace_attribute(self._loop.val_loop, "run", list, self._skipping)
        self._needs_validation = bool(self._names & found.keys())
        return {**self._of_training, **found}

    def end_batch(self) -> None:
        """Call it once the trainer has passed the place of its own validation."""
        self._skipping.close()

    def _validate(self, callbacks: list[Any]) -> dict[str, Measured]:
        """Only `callbacks` see this validation."""
        trainer = self._trainer
        loop = self._loop.val_loop
        counter = ExampleCounter((trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1))
        examples: defaultdict[int, float] = defaultdict(float)
        found: dict[str, Measured] = {}

        def count(_trainer: Any, _module: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> None:
            loader = loop._combined_loader.flattened[dataloader_idx]
            examples[dataloader_idx] += counter.count(batch, loader, batch_idx)

        def collect(*_: object) -> None:
            for name, value, result in _logged(loop._results, on_step=False):
                seen = examples.get(result.meta.dataloader_idx, sum(examples.values()))
                states = found[name].states if name in found else self._states(name, result)
                found[name] = Measured(value, seen, states)

        # Between the two collections, the module may log further metrics, and reset those that it has logged.
        collector = library_of(trainer).callbacks.LambdaCallback(
            on_validation_batch_start=count, on_validation_epoch_end=collect, on_validation_end=collect
        )
        with _validating(trainer), ExitStack() as undo:
            replace_attribute(trainer, "callbacks", [collector, *callbacks], undo)
            loop.run()
        return {name: over_ranks(trainer, found[name]) for name in sorted(found)}

    def _states(self, name: str, result: Any) -> Any:
        """A copy of the logged metric of torchmetrics, if its states are sums. Lightning resets the metric itself."""
        if name not in self._names or result.is_tensor or not has_summed_states(result.value):
            return None
        return with_states(result.value, [state for _, state in named_states(result.value, self._trainer.world_size)])


def has_validation_rows(trainer: Any) -> bool:
    if not trainer.enable_validation:
        return False
    loop = trainer.fit_loop.epoch_loop.val_loop
    with _validating(trainer):
        loop.setup_data()
    return not loop.skip


def over_ranks(trainer: Any, own: Measured) -> Measured:
    """The metric of the whole site, from that of this rank. The group adds the ranks' states by itself."""
    if trainer.world_size == 1:
        return own
    totals = torch.tensor([own.value * own.examples, own.examples], device=trainer.strategy.root_device)
    total, examples = trainer.strategy.reduce(totals, reduce_op="sum").tolist()
    return Measured(total / examples, examples, own.states)


def _logged(results: Any, *, on_step: bool) -> Iterator[tuple[str, float, Any]]:
    """Each logged value with its record, under all its names: with and without Lightning's "_step" or "_epoch"."""
    for result in results.values():
        value = None if result.has_reset else results._get_cache(result, on_step)
        if value is not None:
            for name in dict.fromkeys(results._forked_name(result, on_step)):
                yield name, float(value), result


@contextmanager
def _validating(trainer: Any) -> Iterator[None]:
    stage = trainer.state.stage
    first_iteration = trainer._logger_connector._first_loop_iter  # Lightning keeps it around its own validations too
    trainer.validating = True
    try:
        yield
    finally:
        trainer.state.stage = stage
        trainer._logger_connector._first_loop_iter = first_iteration
