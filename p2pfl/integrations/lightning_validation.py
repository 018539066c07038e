"""Validates the model of a Lightning trainer in the middle of its fit, for the metrics that are pooled."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import torch

from p2pfl.integrations.lightning_progress import library_of
from p2pfl.integrations.metrics import Measured
from p2pfl.modules.examples import ExampleCounter

__all__ = ["over_ranks", "validate"]

_OF_LOADER = "/dataloader_idx_"  # Lightning adds it to each name if there are several loaders
_OF_EPOCH = "_epoch"  # and this, before it, to a name that is logged with on_step=True


def validate(trainer: Any) -> dict[str, Measured]:
    """The numbers that the module logs in a validation. Callbacks do not see it, so none counts or saves it."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    counter = ExampleCounter((trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1))
    examples: defaultdict[str, float] = defaultdict(float)

    def count(_trainer: Any, _module: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0) -> None:
        loader = loop._combined_loader.flattened[dataloader_idx]
        examples[str(dataloader_idx)] += counter.count(batch, loader, batch_idx)

    callbacks = trainer.callbacks
    stage = trainer.state.stage
    first_iteration = trainer._logger_connector._first_loop_iter  # Lightning keeps it around its own validations too
    trainer.callbacks = [library_of(trainer).callbacks.LambdaCallback(on_validation_batch_start=count)]
    trainer.validating = True
    try:
        logged = loop.run()
    finally:
        trainer.callbacks = callbacks
        trainer.state.stage = stage
        trainer._logger_connector._first_loop_iter = first_iteration
    values = {name: value for of_loader in logged for name, value in of_loader.items()}
    found = {}
    for name in sorted(values):
        stem, mark, loader = name.partition(_OF_LOADER)
        seen = examples.get(loader, sum(examples.values()))
        found[name] = over_ranks(trainer, Measured(float(values[name]), seen))
        found.setdefault(stem.removesuffix(_OF_EPOCH) + mark + loader, found[name])  # the name that was logged
    return found


def over_ranks(trainer: Any, own: Measured) -> Measured:
    """The metric of the whole site, from that of this rank."""
    if trainer.world_size == 1:
        return own
    totals = torch.tensor([own.value * own.examples, own.examples], device=trainer.strategy.root_device)
    total, examples = trainer.strategy.reduce(totals, reduce_op="sum").tolist()
    return Measured(total / examples, examples)
