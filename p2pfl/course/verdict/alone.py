"""Trains the models that a course is compared with: one at each site alone, and one on all rows in one place."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.learn.training.batches import Work
from p2pfl.rounds.learner import Learner

__all__ = ["in_one_place", "steps_of", "trained_alone"]


def steps_of(learner: Learner, rounds: int) -> int:
    """The number of batches that a learner with examples trains on in so many rounds."""
    assert learner.shard is not None, "it trains"
    return rounds * learner.train.repeat * Work.of(len(learner.shard), learner.train).steps


def in_one_place(learners: Sequence[Learner]) -> Learner:
    """A learner that has the training rows of all, and takes as many steps as they do together."""
    first, shards = learners[0], [each.shard.shifted() for each in learners if each.shard is not None]
    dataset = shards[0].dataset
    if all(each.dataset.x is dataset.x and each.dataset.store is dataset.store for each in shards):
        rows = torch.unique(torch.cat([each.indices for each in shards]))
    else:
        x, y = map(torch.cat, zip(*(each.dataset.batch(each.indices) for each in shards), strict=True))
        rows = torch.arange(len(y))
        dataset = replace(dataset, x=x, y=y, train_indices=rows, test_indices=rows[:0], on_disk=False)
        dataset = replace(dataset, groups=None, edges=None, persons=None, row_units=None)
    return replace(first, shard=Shard(dataset, rows), train=replace(first.train, steps=first.train.steps * len(shards)))


async def trained_alone(learners: Sequence[Learner], rounds: int) -> list[Tensor]:
    """The model of each learner after so many rounds without any exchange. Raises UserError or ComputeError."""

    async def train(learner: Learner) -> Tensor:
        learner = learner.aside()  # the learner of all rows shares its state with the first
        params, spec = learner.model.initial, replace(learner.train, within_seconds=0.0)
        for round in range(rounds):
            params = (await learner.fit(params, round, train=spec)).params
        return params

    try:
        async with asyncio.TaskGroup() as group:  # together, so that the compute can batch them
            tasks = [group.create_task(train(learner)) for learner in learners]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]
