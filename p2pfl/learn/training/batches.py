"""The order in which a client trains on its examples: shuffled in every pass, by seed, and the same in every tier."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.learn.specs import TrainSpec

__all__ = ["GATHER", "Work", "batches", "orders", "repeated", "step_rows"]


# Examples that are copied at once before they are cut into batches: one copy for each small batch would cost more.
GATHER = 256


@dataclass(frozen=True, slots=True)
class Work:
    """The amount of local work of a client.

    >>> Work.of(47, TrainSpec(epochs=2, batch_size=10))
    Work(size=10, per_pass=5, steps=10, joined=False)
    """

    size: int  # examples in a full batch
    per_pass: int  # batches in a pass
    steps: int  # batches in all passes, each counted once
    joined: bool = False  # whether the last batch of a pass holds one example more than a full one

    @classmethod
    def of(cls, examples: int, spec: TrainSpec, least: int = 1) -> Work:
        """The work of a client with `examples` examples.

        `least` is 2 for a model that cannot train on a single example, see `Model.least`. A last example that would be
        alone then joins the batch before it.
        """
        size = min(spec.batch_size, examples)
        if size == 0:
            return cls(0, 0, 0)
        joined = least > 1 and size > 1 and examples % size == 1 and not spec.drop_last
        per_pass = examples // size if spec.drop_last or joined else math.ceil(examples / size)
        return cls(size, per_pass, spec.steps or spec.epochs * per_pass, joined)

    @property
    def passes(self) -> int:
        """Number of passes that are started."""
        return math.ceil(self.steps / self.per_pass) if self.steps else 0

    def _cut(self, rows: Tensor, left: int) -> tuple[Tensor, Tensor]:
        """Split `rows`, one pass, for `left` remaining steps: rows for full batches and a short one, and rows for a
        last batch with one example more than a full one.
        """
        if not self.joined or left < self.per_pass:
            return rows[: min(left, self.per_pass) * self.size], rows[:0]
        return rows[: -self.size - 1], rows[-self.size - 1 :]

    def cuts(self, rows: Tensor, generator: torch.Generator) -> Iterator[tuple[Tensor, Tensor]]:
        """`rows` for each pass, shuffled and split by `_cut`. All orders are drawn before this returns."""
        passes = enumerate(orders(len(rows), self.passes, generator))
        return (self._cut(rows[order], self.steps - at * self.per_pass) for at, order in passes)


def orders(examples: int, passes: int, generator: torch.Generator) -> list[Tensor]:
    """The order of the examples in each pass, as int64 positions."""
    return [torch.randperm(examples, generator=generator) for _ in range(passes)]


def batches(shard: Shard, spec: TrainSpec, seed: int, least: int = 1) -> Iterator[tuple[Tensor, Tensor]]:
    """The batches of one client, in order. `least`: see Work.of."""
    shard.dataset.require_plain("batches()", "take the rows from step_rows(), and make each batch by model.task.batch")
    shard = shard.shifted()
    work = Work.of(len(shard), spec, least)
    for rows, last in work.cuts(shard.indices, torch.Generator().manual_seed(seed)):
        for some in torch.split(rows, work.size * max(1, GATHER // work.size)) if len(rows) else ():
            x, y = shard.dataset.batch(some)
            yield from zip(torch.split(x, work.size), torch.split(y, work.size), strict=True)
        if len(last):
            yield shard.dataset.batch(last)


def step_rows(shard: Shard, spec: TrainSpec, seed: int, least: int = 1) -> Iterator[tuple[Tensor, int]]:
    """The rows of the same batches as those of `batches`, each with a seed of its own."""
    work = Work.of(len(shard), spec, least)
    generator = torch.Generator().manual_seed(seed)
    passes = work.cuts(shard.indices, generator)
    seeds = iter(torch.randint(2**62, (work.steps,), generator=generator).tolist())
    for rows, last in passes:
        yield from ((some, next(seeds)) for some in (*torch.split(rows, work.size), last) if len(some))


def repeated[ItemT](items: Iterable[ItemT], times: int) -> Iterator[ItemT]:
    """Each item `times` times in a row.

    >>> [*repeated("ab", 2)]
    ['a', 'a', 'b', 'b']
    """
    return (item for item in items for _ in range(times))
