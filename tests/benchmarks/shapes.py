"""Modules with the tensors of real models, and random steps that stand in for their training. Nothing is downloaded.

The modules have no forward pass. `scale` multiplies their widths, so that a trial is quick.
"""

import random
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor, nn

_WEIGHT = 0.02  # the deviation with which transformers begin
_STEP = 1e-3  # about what ten steps of Adam at 3e-4 move a weight
_HALF_STEP = 3e-2  # bfloat16 would round a smaller step of a weight near 1 away, so no mean could be checked
_BATCHES = 20  # that a counter of batches gains in a round
_OFFSETS = 1 << 16  # so many that two members hardly ever take the same step
_BLOCK = 250_007  # a longer tensor repeats its step, to save memory; a prime, so that no block of a program lines up
_CHECKED = 256  # entries of each tensor


def _scaled(scale: float, *widths: int) -> list[int]:
    return [max(1, round(scale * width)) for width in widths]


def matrix(scale: float) -> Iterator[nn.Module]:
    """10 million weights in one tensor."""
    yield nn.Linear(*_scaled(scale, 2500, 4000), bias=False)


def lora(scale: float) -> Iterator[nn.Module]:
    """Adapters of rank 8 for the queries and values of 24 layers of width 2,048."""
    (width,) = _scaled(scale, 2048)
    for _ in range(2 * 24):
        yield nn.Linear(width, 8, bias=False)
        yield nn.Linear(8, width, bias=False)


def lora_as_matrix(scale: float) -> Iterator[nn.Module]:
    """As many weights as `lora`, in one tensor."""
    yield nn.Linear(*_scaled(scale, 2048), 768, bias=False)


def resnet(scale: float) -> Iterator[nn.Module]:
    """ResNet-18, with the running statistics and counters of its batch norms."""
    widths = _scaled(scale, 64, 128, 256, 512)
    convolutions = [(3, widths[0], 7)]
    for before, width in zip([widths[0], *widths], widths, strict=False):
        convolutions += [(before, width, 3), *[(width, width, 3)] * 3]
        if before != width:
            convolutions.append((before, width, 1))
    for inputs, outputs, kernel in convolutions:
        yield nn.Conv2d(inputs, outputs, kernel, bias=False)
        yield nn.BatchNorm2d(outputs)
    yield nn.Linear(widths[-1], 1000)


def minilm(scale: float) -> Iterator[nn.Module]:
    """MiniLM-L6: a BERT with six layers of width 384."""
    words, width, inner = _scaled(scale, 30_522, 384, 1536)
    yield from (nn.Embedding(rows, width) for rows in (words, 512, 2))
    yield nn.LayerNorm(width)
    for _ in range(6):
        yield from (nn.Linear(width, width) for _ in range(4))
        yield from (nn.LayerNorm(width), nn.Linear(width, inner), nn.Linear(inner, width), nn.LayerNorm(width))
    yield nn.Linear(width, width)


SHAPES: dict[str, Callable[[float], Iterator[nn.Module]]] = {
    layers.__name__: layers for layers in (matrix, lora, lora_as_matrix, resnet, minilm)
}


def module_of(shape: str, scale: float = 1) -> nn.Module:
    """A module that has the same weights in every process."""
    torch.manual_seed(0)
    module = nn.ModuleList(SHAPES[shape](scale))
    for weight in module.parameters():
        if weight.dim() > 1:
            nn.init.normal_(weight, std=_WEIGHT)
    return module


def entries_of(shape: str, scale: float = 1) -> int:
    """The number of weights, with those of buffers."""
    with torch.device("meta"):
        return sum(tensor.numel() for tensor in nn.ModuleList(SHAPES[shape](scale)).state_dict().values())


class RandomSteps:
    """Moves every entry of one member's tensors by Gaussian noise, which is drawn in advance.

    All members take their steps from the same noise, at different offsets. So each can work out the right mean.
    """

    def __init__(self, tensors: Iterable[Tensor], seat: int, members: int) -> None:
        tensors = list(tensors)
        self._floats = [tensor for tensor in tensors if tensor.is_floating_point()]
        self._counters = [tensor for tensor in tensors if not tensor.is_floating_point()]
        self._seat = seat
        self._members = members
        step = _HALF_STEP if self._floats[0].dtype == torch.bfloat16 else _STEP
        self._noise = step * torch.randn(_BLOCK + _OFFSETS, generator=torch.Generator().manual_seed(1))
        self._draw = random.Random(0)
        self._first: Tensor | None = None
        self._offsets: list[list[list[int]]] = []  # by step, tensor and member

    def take(self) -> None:
        if self._first is None:
            self._first = self._sample()
        self._offsets.append([self._draw.sample(range(_OFFSETS), self._members) for _ in self._floats])
        for tensor, offsets in zip(self._floats, self._offsets[-1], strict=True):
            step = self._noise[offsets[self._seat] :]
            for block in tensor.view(-1).split(_BLOCK):
                block.add_(step[: len(block)])
        for counter in self._counters:
            counter.add_(_BATCHES)

    def check(self, bits: int) -> None:
        """Raises AssertionError unless the tensors have moved by the mean of all members' steps."""
        expected = sum(map(self._mean_step, self._offsets))
        error = float((self._sample() - self._first).dist(expected) / expected.norm())
        most = 1e-3 if bits == 32 else 0.5 if bits >= 8 else 1.2  # without means, four members would be off by 1.7
        assert error < most, f"the weights are off by {error:.2g} of the right change"

    def _sample(self) -> Tensor:
        return torch.cat([tensor.view(-1)[:_CHECKED] for tensor in self._floats])

    def _mean_step(self, step: list[list[int]]) -> Tensor:
        means = []
        for tensor, offsets in zip(self._floats, step, strict=True):
            length = min(_CHECKED, tensor.numel())
            means.append(sum(self._noise[offset : offset + length] for offset in offsets) / self._members)
        return torch.cat(means)
