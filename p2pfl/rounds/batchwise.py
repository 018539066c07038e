"""Trains one batch at a time, for algorithms that do more with a batch than one gradient step."""

from collections.abc import Iterator
from dataclasses import replace

import torch

from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.requirement import Requirement, only

__all__ = ["BY_BATCH", "PLAIN_SGD", "by_batch", "step_on_a_batch"]

PLAIN_SGD = Requirement(
    {}, {"train.optimizer": only("sgd"), "train.momentum": only(0)}, "momentum would be lost between its steps"
)
BY_BATCH = (PLAIN_SGD, Requirement({}, {"train.within_seconds": only(0)}, "it trains batch by batch"))
"""The requirements of algorithms that train batch by batch."""


def by_batch(learner: Learner, round: int, *, use: str = "fit") -> Iterator[Learner]:
    """Yield one learner per batch of a round, in training order. Each holds only the examples of its batch."""
    shard = learner.training_shard.shifted()
    work = Work.of(len(shard), learner.train, learner.model.least)
    draw = torch.Generator().manual_seed(seed_of(learner.seed, use, round, learner.seat))
    for rows, last in work.cuts(shard.indices, draw):
        for some in (*torch.split(rows, max(1, work.size)), last):
            if len(some):
                yield replace(learner, shard=replace(shard, indices=some))


def step_on_a_batch(train: TrainSpec) -> TrainSpec:
    """The same training settings, but for a single step. The algorithm must require BY_BATCH."""
    return replace(train, steps=1, epochs=1, drop_last=False)
