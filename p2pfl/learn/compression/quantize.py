"""Stages that write numbers with fewer bits: 16-bit floats, uniform grids, codebooks, QSGD, signs.

Each bucket of numbers has its own scale, as in section 4 of the QSGD paper: with one scale for a whole long vector,
nearly every number would be rounded to zero. Top-k followed by signs with one bucket is the sparse ternary compression
(STC) of F. Sattler, S. Wiedemann, K.-R. Müller, W. Samek: "Robust and Communication-Efficient Federated Learning from
Non-IID Data", IEEE Transactions on Neural Networks and Learning Systems, 2020, https://arxiv.org/abs/1903.02891.
Deviations: places are written in the code of Elias and Fano, not in Golomb's. The server sends the difference to the
initial model, without feedback, so that a client does not need the rounds that it missed.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.learn.compression.pipeline import (
    Payload,
    Stage,
    StageResult,
    TransformState,
    finite,
    pack,
    packed_bytes,
    unpack,
)
from p2pfl.learn.memory import empty
from p2pfl.wire.tensor import DType, Schema, TensorSpec

__all__ = ["bfloat16", "codebook", "float16", "qsgd", "sign", "uniform"]

_LLOYD_STEPS = 3
_BLOCK = 1 << 20  # numbers


@dataclass(frozen=True, slots=True)
class _Half:
    """Two bytes for each number, rounded to the nearest. Numbers out of range become the largest representable one."""

    numel: int
    dtype: torch.dtype
    wire: DType
    rest: int = 0

    @property
    def schema(self) -> Schema:
        return (TensorSpec("halves", self.wire, (self.numel,)),)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        most = torch.finfo(self.dtype).max
        return StageResult((vector.clamp(-most, most).to(self.dtype),), torch.empty(0), {})

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        finite(aside)
        return aside[0].to(torch.float32)


@dataclass(frozen=True, slots=True)
class _Coded:
    """Base of the stages with buckets of `size` numbers: they send codes of a few bits, and scales."""

    numel: int
    size: int
    bits: int
    rest: int = 0

    @property
    def count(self) -> int:
        return math.ceil(self.numel / self.size)

    @property
    def scales(self) -> int:
        """The number of scales for each bucket."""
        return 1

    @property
    def schema(self) -> Schema:
        return (
            TensorSpec("codes", "u8", (packed_bytes(self.numel, self.bits),)),
            TensorSpec("scales", "f32", (self.scales * self.count,)),
        )

    def rows(self, vector: Tensor) -> Tensor:
        """The buckets (count, size). The last is padded with zeros, in a copy."""
        return torch.nn.functional.pad(vector, (0, self.count * self.size - self.numel)).view(self.count, self.size)

    def flat(self, rows: Tensor) -> Tensor:
        """The vector (numel,) from rows (count, size), without the padding."""
        return rows.reshape(-1)[: self.numel]

    def written(self, codes: Tensor, scales: Tensor) -> StageResult:
        """The tensors to send for codes (count, size) and scales (count, scales)."""
        return StageResult((pack(self.flat(codes.to(torch.uint8)), self.bits), scales.reshape(-1)), torch.empty(0), {})

    def read(self, aside: Payload) -> tuple[Tensor, Tensor]:
        """The codes as float32 (count, size), and the scales (count, scales)."""
        packed, scales = aside
        finite([scales])
        codes = unpack(packed, self.bits, self.numel).to(torch.float32)
        return self.rows(codes), scales.view(self.count, self.scales)


class _Uniform(_Coded):
    """The nearest of 2^bits evenly spaced numbers, from the smallest to the largest of a bucket."""

    __slots__ = ()

    @property
    def scales(self) -> int:
        return 2

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        rows = self.rows(vector)
        low, high = rows.aminmax(dim=1, keepdim=True)
        steps = (high - low) / ((1 << self.bits) - 1)
        codes = ((rows - low) / torch.where(steps > 0, steps, 1)).round_().clamp_(0, (1 << self.bits) - 1)
        return self.written(codes, torch.cat((low, steps), dim=1))

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        codes, scales = self.read(aside)
        return self.flat(codes.mul_(scales[:, 1:]).add_(scales[:, :1]))


@dataclass(frozen=True, slots=True)
class _Qsgd(_Coded):
    """A sign and a random rounding to s = 2^(bits-1) - 1 levels for each number, and the norm of each bucket.

    D. Alistarh, D. Grubic, J. Li, R. Tomioka, M. Vojnovic: "QSGD: Communication-Efficient SGD via Gradient Quantization
    and Encoding", NeurIPS 2017, https://arxiv.org/abs/1610.02132. Codes have a fixed length, instead of Elias coding.
    """

    unbiased: bool = True

    @property
    def levels(self) -> int:
        return (1 << (self.bits - 1)) - 1

    @property
    def variance(self) -> float:
        """If unbiased, the mean of |decode(encode(v)) - v|^2 is at most this times |v|^2: lemma 3.1."""
        size, levels = min(self.size, self.numel), self.levels
        return min(size / levels**2, math.sqrt(size) / levels)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        rows = self.rows(vector)
        norms = torch.linalg.vector_norm(rows, dim=1, keepdim=True)
        wanted = rows.abs() * (self.levels / torch.where(norms > 0, norms, 1))
        levels = (wanted + torch.rand(rows.shape, generator=rng)).floor_().clamp_(0, self.levels)
        return self.written(levels * rows.sign() + self.levels, norms)

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        codes, norms = self.read(aside)
        scale = self.levels if self.unbiased else self.levels * (1 + self.variance)
        return self.flat(codes.sub_(self.levels).mul_(norms / scale))


class _Codebook(_Coded):
    """A sign, and one of 2^(bits-1) magnitudes that are fitted to each bucket. After top-k, no number is near zero,
    and a grid would waste most of its points.

    S. P. Lloyd: "Least Squares Quantization in PCM", 1982, https://doi.org/10.1109/TIT.1982.1056489. Each magnitude is
    the mean of those that it stands for, so this is a contraction.
    """

    __slots__ = ()

    @property
    def scales(self) -> int:
        return 1 << (self.bits - 1)

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        rows, real = self.rows(vector), self.rows(torch.ones_like(vector))
        sizes = rows.abs()
        low, high = torch.where(real > 0, sizes, math.inf).amin(1, keepdim=True), sizes.amax(1, keepdim=True)
        levels = low + (high - low) * (torch.arange(self.scales) / self.scales) ** 2  # most numbers are small
        for _ in range(_LLOYD_STEPS):
            codes = torch.searchsorted((levels[:, 1:] + levels[:, :-1]) / 2, sizes)
            sums, counts = (torch.zeros_like(levels).scatter_add_(1, codes, each) for each in (sizes, real))
            levels = torch.where(counts > 0, sums / counts, levels)
        return self.written(codes + self.scales * (rows < 0), levels)

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        codes, levels = self.read(aside)
        return self.flat(torch.cat((levels, -levels), dim=1).gather(1, codes.long()))


class _Sign(_Coded):
    """One bit for each number, and the mean magnitude of each bucket.

    J. Bernstein, Y.-X. Wang, K. Azizzadenesheli, A. Anandkumar: "signSGD: Compressed Optimisation for Non-Convex
    Problems", ICML 2018, https://arxiv.org/abs/1802.04434; scaled as in the paper on error feedback (see
    ErrorFeedback).
    """

    __slots__ = ()

    def encode(self, vector: Tensor, state: TransformState, rng: torch.Generator) -> StageResult:
        rows = self.rows(vector)
        filled = torch.full((self.count, 1), float(self.size))
        filled[-1] -= self.count * self.size - self.numel
        return self.written(rows >= 0, rows.abs().sum(dim=1, keepdim=True) / filled)

    def decode(self, aside: Payload, rest: Tensor) -> Tensor:
        codes, scales = self.read(aside)
        return self.flat(codes.mul_(2).sub_(1).mul_(scales))


def in_blocks(stage: Callable[[int], Stage], bucket: int = 1) -> Callable[[int], Stage]:
    """The same stage, with the same bytes. It must encode each bucket by itself, and have no state and no rest."""
    unit = 8 * bucket  # so many codes fill whole bytes
    block = max(1, _BLOCK // unit) * unit
    return lambda numel: stage(numel) if numel <= block else _Blockwise(stage, numel, block)


@dataclass(frozen=True, slots=True)
class _Blockwise:
    """Runs a stage over a long vector block by block, so that its intermediate results take little memory."""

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


def float16(numel: int) -> Stage:
    """IEEE 16-bit floats: 11 bits of precision, up to 65504."""
    return in_blocks(lambda length: _Half(length, torch.float16, "f16"))(numel)


def bfloat16(numel: int) -> Stage:
    """Brain floats, 16 bits: 8 bits of precision, and the range of float32."""
    return in_blocks(lambda length: _Half(length, torch.bfloat16, "bf16"))(numel)


def uniform(bits: int, bucket: int = 512) -> Callable[[int], Stage]:
    """Rounding to a uniform grid. `bits`: 1, 2, 4 or 8. See _Uniform."""
    return in_blocks(lambda numel: _Uniform(numel, bucket, bits), bucket)


def codebook(bits: int, bucket: int = 512) -> Callable[[int], Stage]:
    """Rounding to levels that fit the numbers. `bits`: 2 to 8. See _Codebook."""
    return in_blocks(lambda numel: _Codebook(numel, bucket, bits), bucket)


def qsgd(bits: int, bucket: int = 512, *, unbiased: bool = True) -> Callable[[int], Stage]:
    """QSGD. `bits`: 2, 4 or 8. `unbiased=False` scales the result down until it is a contraction. See _Qsgd."""
    return in_blocks(lambda numel: _Qsgd(numel, bucket, bits, unbiased=unbiased), bucket)


def sign(bucket: int = 512) -> Callable[[int], Stage]:
    """Signs with one magnitude for each bucket. See _Sign."""
    return in_blocks(lambda numel: _Sign(numel, bucket, 1), bucket)
