"""The random changes of examples that `data.augment` can name.

Each takes a batch, draws anew for each example from torch's default generator, and returns a batch of the same shape.
Images are (examples, channels, height, width). Nothing is clamped, because the values may be standardised.
"""

import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional

__all__ = ["AUGMENTATIONS", "MOVING"]

_SHIFT = 1 / 8  # of a side, at most
_DEGREES, _ZOOM = 15, 0.1  # at most
_JITTER = 0.4  # the largest change of brightness, contrast and saturation
_NOISE = 0.1  # standard deviation
_LUMA = (0.299, 0.587, 0.114)  # ITU-R BT.601


def _uniform(x: Tensor, low: float, high: float) -> Tensor:
    """(examples,) numbers. They are drawn on the processor, so that all devices get the same."""
    return (low + (high - low) * torch.rand(len(x))).to(x)


def _sometimes(share: float, changed: Tensor, x: Tensor) -> Tensor:
    return torch.where(_uniform(x, 0, 1).view(-1, 1, 1, 1) < share, changed, x)


def _luma(x: Tensor) -> Tensor:
    """The brightness of each pixel, in one channel."""
    return (x * x.new_tensor(_LUMA).view(3, 1, 1)).sum(1, keepdim=True) if x.shape[1] == 3 else x.mean(1, keepdim=True)


def crop(x: Tensor) -> Tensor:
    """Pad with zeros by an eighth of each side, and cut out an image of the former size."""
    _, _, height, width = x.shape
    above, beside = (max(1, round(side * _SHIFT)) for side in (height, width))
    padded = functional.pad(x, (beside, beside, above, above))
    tops, lefts = (torch.randint(2 * margin + 1, (len(x),)).tolist() for margin in (above, beside))
    places = zip(padded, tops, lefts, strict=True)
    return torch.stack([image[:, top : top + height, left : left + width] for image, top, left in places])


def flip(x: Tensor) -> Tensor:
    """Swap left and right in half of the images."""
    return _sometimes(0.5, x.flip(3), x)


def colour(x: Tensor) -> Tensor:
    """Change brightness, contrast and saturation by up to 40 %, in four of five images."""
    brightness, contrast, saturation = (_uniform(x, 1 - _JITTER, 1 + _JITTER).view(-1, 1, 1, 1) for _ in range(3))
    changed = x * brightness
    changed = _luma(changed).mean((2, 3), keepdim=True).lerp(changed, contrast)
    return _sometimes(0.8, _luma(changed).lerp(changed, saturation), x)


def grey(x: Tensor) -> Tensor:
    """Take the colours from one of five images."""
    return _sometimes(0.2, _luma(x), x)


def blur(x: Tensor) -> Tensor:
    """Blur half of the images by a Gaussian of 0.1 to 2 pixels, which is cut off at a tenth of the shorter side."""
    examples, channels, height, width = x.shape
    reach = max(1, min(height, width) // 20)
    weights = (-0.5 * (torch.arange(-reach, reach + 1).to(x) / _uniform(x, 0.1, 2.0)[:, None]).square()).softmax(1)
    weights = weights.repeat_interleave(channels, 0)[:, None, None]
    planes = functional.pad(x, (reach,) * 4, mode="replicate").flatten(0, 1)
    for kernel in (weights, weights.transpose(2, 3)):
        planes = functional.conv2d(planes, kernel, groups=examples * channels)
    return _sometimes(0.5, planes.view_as(x), x)


def affine(x: Tensor) -> Tensor:
    """Rotate by up to 15 degrees, zoom by up to 10 %, and shift by up to an eighth of each side."""
    angle, zoom = _uniform(x, -1, 1) * math.radians(_DEGREES), _uniform(x, 1 - _ZOOM, 1 + _ZOOM)
    right, down = (_uniform(x, -2 * _SHIFT, 2 * _SHIFT) for _ in range(2))  # the grid runs from -1 to 1
    cosine, sine, ratio = angle.cos() / zoom, angle.sin() / zoom, x.shape[2] / x.shape[3]
    matrices = torch.stack((cosine, -sine * ratio, right, sine / ratio, cosine, down), 1).view(-1, 2, 3)
    grid = functional.affine_grid(matrices, list(x.shape), align_corners=False)
    return functional.grid_sample(x, grid, align_corners=False)


def noise(x: Tensor) -> Tensor:
    """Add Gaussian noise with a deviation of 0.1, to examples of any shape."""
    return x + _NOISE * torch.randn(x.shape).to(x)


AUGMENTATIONS: Mapping[str, Callable[[Tensor], Tensor]] = {
    each.__name__: each for each in (crop, flip, colour, grey, blur, affine, noise)
}
MOVING = ("crop", "flip", "affine")
"""Those that move pixels, and so do not suit a label for each pixel."""
