"""Runs a number format over a long vector block by block, so that its intermediate results take little memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.learn.compression.pipeline import Payload, Stage, StageResult, TransformState
from p2pfl.learn.memory import empty
from p2pfl.wire.tensor import Schema

__all__ = ["in_blocks"]

_BLOCK = 1 << 20  # numbers


def in_blocks(stage: Callable[[int], Stage], bucket: int = 1) -> Callable[[int], Stage]:
    """The same stage, with the same bytes. It must encode each bucket by itself, and have no state and no rest."""
    unit = 8 * bucket  # so many codes fill whole bytes
    block = max(1, _BLOCK // unit) * unit
    return lambda numel: stage(numel) if numel <= block else _Blockwise(stage, numel, block)


@dataclass(frozen=True, slots=True)
class _Blockwise:
    stage: Callable[[int], Stage]
    numel: int
    block: int
    rest: int = 0

    @property
    def schema(self) -> Schema:
        return self.stage(self.numel).schema

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        whole: Payload = ()
        for stage, numbers, places in self._blocks():
            parts = stage.encode(vector[numbers], {}, rng).aside
            whole = whole or tuple(part.new_empty(spec.shape) for part, spec in zip(parts, self.schema, strict=True))
            for tensor, place, part in zip(whole, places, parts, strict=True):
                tensor[place] = part
        return StageResult(whole, torch.empty(0), {})

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        vector = empty(self.numel)
        for stage, numbers, places in self._blocks():
            vector[numbers] = stage.decode(tuple(each[place] for each, place in zip(aside, places, strict=True)), rest)
        return vector

    def _blocks(self) -> Iterator[tuple[Stage, slice, list[slice]]]:
        """For each block: its stage, its place in the vector, and its place in each tensor that is sent."""
        lengths = [spec.shape[0] for spec in self.stage(self.block).schema]
        for at, start in enumerate(range(0, self.numel, self.block)):
            stop = min(start + self.block, self.numel)
            places = [slice(at * length, (at + 1) * length) for length in lengths]
            yield self.stage(stop - start), slice(start, stop), places
