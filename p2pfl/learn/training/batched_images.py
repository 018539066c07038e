"""Convolutions and pooling for the cohort tier, with manual gradients.

Images are stored as (clients, channels, height, width, rows), where the rows are the examples of a batch. Copies and
pooling then work on long runs of memory, however few channels a layer has.

A convolution copies the patches that its filters see, and multiplies them in a batched product, as a linear layer does.
So a client's bits do not depend on the other clients. torch's grouped convolution would not ensure this: oneDNN chooses
its kernel by the number of groups, and the kernels sum in different orders.
"""

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

__all__ = [
    "Back", "Convolution", "Flattening", "ImagePooling", "Pair", "Patches", "Scratch", "Shape", "Unflattening",
    "Window",
]  # fmt: skip

_aten = torch.ops.aten

Pair = tuple[int, int]  # for height and width
Shape = tuple[int, int, int]  # channels, height and width
Back = Callable[[Tensor], Tensor]
"""Maps the gradient of a layer's outputs to the gradient of its inputs."""


class Scratch(threading.local):
    """The memory for the large tensors of a step. Each thread has its own, and uses it again in its next step.

    malloc returns freed megabytes to the system, and their page faults would take half the time of the next step.
    """

    def __init__(self) -> None:
        self._pieces: dict[int, Tensor] = {}
        self._taken = 0

    def release(self) -> None:
        """Begin a step. The tensors of the last one will be overwritten."""
        self._taken = 0

    def empty(self, shape: Sequence[int], like: Tensor) -> Tensor:
        """A contiguous tensor with arbitrary content, on the device of `like`."""
        if not like.is_cpu:  # the allocators of devices keep their memory
            return like.new_empty(shape)
        self._taken += 1
        piece, numel = self._pieces.get(self._taken), math.prod(shape)
        if piece is None or len(piece) < numel:
            piece = self._pieces[self._taken] = like.new_empty(numel)
        return piece[:numel].view(shape)


@dataclass(frozen=True, slots=True)
class Window:
    """The way in which a filter or a pool moves over an image. The fields are torch's arguments."""

    size: Pair
    stride: Pair
    padding: Pair
    dilation: Pair = (1, 1)

    def places(self, height: int, width: int) -> Pair:
        """The number of its positions in an image, down and across.

        >>> Window((5, 5), (1, 2), (0, 2)).places(28, 28)
        (24, 14)
        """
        down, across = (
            (side + 2 * self.padding[at] - self.dilation[at] * (self.size[at] - 1) - 1) // self.stride[at] + 1
            for at, side in enumerate((height, width))
        )
        return down, across


@dataclass(frozen=True, slots=True)
class Unflattening:
    """Turns flat examples (clients, rows, numbers) into images."""

    shape: Shape

    def forward(self, x: Tensor, scratch: Scratch) -> tuple[Tensor, Back]:
        """The outputs, and the function for the backward pass."""
        return _images(x, self.shape), _flat


@dataclass(frozen=True, slots=True)
class Flattening:
    """Turns images into flat examples (clients, rows, numbers)."""

    shape: Shape

    def forward(self, x: Tensor, scratch: Scratch) -> tuple[Tensor, Back]:
        """The outputs, and the function for the backward pass."""
        return _flat(x), lambda d: _images(d, self.shape)


def _images(x: Tensor, shape: Shape) -> Tensor:
    return _turned(x).view(len(x), *shape, -1)


def _flat(x: Tensor) -> Tensor:
    return _turned(x.flatten(1, 3))


def _turned(x: Tensor) -> Tensor:
    """A transposed copy of each client's matrix. Its strides do not depend on the number of clients."""
    return x.transpose(1, 2).clone(memory_format=torch.contiguous_format)


@dataclass(frozen=True, slots=True)
class Patches:
    """The first half of a convolution: it gives each position one channel for each number that a filter sees there."""

    window: Window
    shape: Shape  # of its outputs

    def forward(self, x: Tensor, scratch: Scratch) -> tuple[Tensor, Back]:
        """The outputs, and the function for the backward pass."""
        (down, across), (height, width) = self.window.padding, x.shape[2:4]
        padded = functional.pad(x, (0, 0, across, across, down, down)) if down or across else x
        seen, whole = self._seen(padded), padded.shape

        def back(d: Tensor) -> Tensor:
            sums = scratch.empty(whole, d).zero_()
            # Patches overlap, so their gradients are added for one place in the filter at a time.
            for line, given in zip(self._seen(sums).unbind(2), d.view(seen.shape).unbind(2), strict=True):
                for pixels, gradient in zip(line.unbind(2), given.unbind(2), strict=True):
                    pixels.add_(gradient)
            return sums[:, :, down : down + height, across : across + width].contiguous()

        return scratch.empty(seen.shape, x).copy_(seen).flatten(1, 3), back

    def _seen(self, x: Tensor) -> Tensor:
        """A view (clients, channels, filter's height, filter's width, positions down, positions across, rows)."""
        window, (client, channel, line, pixel, row) = self.window, x.stride()
        within = line * window.dilation[0], pixel * window.dilation[1]
        between = line * window.stride[0], pixel * window.stride[1]
        shape = *x.shape[:2], *window.size, *self.shape[1:], x.shape[4]
        return x.as_strided(shape, (client, channel, *within, *between, row))


@dataclass(frozen=True, slots=True)
class Convolution:
    """The second half of a convolution: the product of its filters with the `Patches`.

    `weight` and `bias` are places in the layout's entries.
    """

    weight: int
    bias: int | None
    inputs: int  # numbers in a filter
    shape: Shape  # of its outputs

    @property
    def entries(self) -> tuple[int, ...]:
        """The places of its weight, and of its bias if it has one."""
        return (self.weight,) if self.bias is None else (self.weight, self.bias)

    @property
    def products(self) -> int:
        """The number of multiplications for one example."""
        return self.inputs * math.prod(self.shape)

    def forward(self, patches: Tensor, weight: Tensor, bias: Tensor | None, scratch: Scratch) -> Tensor:
        """The outputs. `weight` and `bias` have the clients as their first dimension."""
        outputs = scratch.empty((len(patches), *self.shape, patches.shape[4]), patches)
        product = torch.bmm(_matrices(weight), patches.flatten(2), out=outputs.flatten(2))
        if bias is not None:
            product.add_(bias.unsqueeze(2))
        return outputs

    def weight_gradient(self, d: Tensor, patches: Tensor) -> Tensor:
        """The gradient of the weight (clients, filters, numbers in a filter), from the gradient `d` of the outputs."""
        return torch.bmm(patches.flatten(2), d.flatten(2).transpose(1, 2)).transpose(1, 2)

    def backward(self, d: Tensor, patches: Tensor, weight: Tensor) -> Tensor:
        """Overwrite the patches with their gradient, and return them."""
        torch.bmm(_matrices(weight).transpose(1, 2), d.flatten(2), out=patches.flatten(2))
        return patches


def _matrices(weight: Tensor) -> Tensor:
    """Each client's filters as the rows of a matrix, in the order of the patches, however the weight is stored."""
    return weight.clone(memory_format=torch.contiguous_format).flatten(2)


@dataclass(frozen=True, slots=True)
class ImagePooling:
    """The maximum or the mean of each window. torch's kernels get the rows in the place of channels."""

    window: Window
    shape: Shape  # of its outputs
    mean: bool = False
    counts_padding: bool = True  # in a mean

    def forward(self, x: Tensor, scratch: Scratch) -> tuple[Tensor, Back]:
        """The outputs, and the function for the backward pass."""
        planes, window = _planes(x), self.window
        moves = window.size, window.stride, window.padding
        given: tuple[object, ...]
        if self.mean:
            given = *moves, False, self.counts_padding, None
            pooled, backward = _aten.avg_pool2d.default(planes, *given), _aten.avg_pool2d_backward
        else:
            pooled, chosen = _aten.max_pool2d_with_indices.default(planes, *moves, window.dilation)
            given, backward = (*moves, window.dilation, False, chosen), _aten.max_pool2d_with_indices_backward

        def back(d: Tensor) -> Tensor:
            below = _planes(scratch.empty(x.shape, d))
            return _unplaned(backward.grad_input(_planes(d), planes, *given, grad_input=below), len(x))

        return _unplaned(pooled, len(x)), back


def _planes(x: Tensor) -> Tensor:
    """A view of images as (clients x channels, rows, height, width), in torch's format `channels_last`."""
    return x.flatten(0, 1).permute(0, 3, 1, 2)


def _unplaned(planes: Tensor, clients: int) -> Tensor:
    images = planes.permute(0, 2, 3, 1).contiguous()
    return images.view(clients, -1, *images.shape[1:])
