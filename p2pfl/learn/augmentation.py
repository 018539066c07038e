"""The random changes of examples that `data.augment` can name, and their use on a batch; see `Task.augmented`.

Each takes a batch, draws anew for each example from torch's default generator, and returns a batch of the same shape.
Images are (examples, channels, height, width). Nothing is clamped, because the values may be standardised.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable
from p2pfl.learn.seeded import seeded

__all__ = ["AUGMENTATIONS", "Augmentation"]

_OWN = "name a function of your own there, or augment in a torch Dataset with data.live"
_SHIFT = 1 / 8  # of a side, at most
_DEGREES, _ZOOM = 15, 0.1  # at most
_JITTER = 0.4  # the largest change of brightness, contrast and saturation
_NOISE = 0.1  # standard deviation
_LUMA = (0.299, 0.587, 0.114)  # ITU-R BT.601


@lru_cache(maxsize=32)  # run a file once, not for every batch
def _step(name: str) -> Callable[[Any], Any]:
    return AUGMENTATIONS[name] if name in AUGMENTATIONS else load_callable("data.augment", name)


@dataclass(frozen=True, slots=True)
class Augmentation:
    """Random changes of the inputs of a batch, one after the other."""

    names: tuple[str, ...]

    @classmethod
    def of(cls, names: Sequence[str], kind: DataSchema) -> Augmentation:
        """The changes that `data.augment` names. Raises ConfigError for one that does not suit the examples."""
        for name in names:
            _step(name)
            if name in AUGMENTATIONS:
                _check(name, kind)
        return cls(tuple(names))

    def __call__(self, inputs: Any, seed: int) -> Any:
        """The changed inputs. Raises ConfigError if a function of the user fails."""
        with seeded(seed):
            for name in self.names:
                inputs = _own(name, inputs) if name not in AUGMENTATIONS else _built_in(name, inputs)
        return inputs


def _check(name: str, kind: DataSchema) -> None:
    has = f"data.augment has {name!r}"
    numbers = not kind.codes and all(each.holds == "numbers" for each in kind.fields)
    require(numbers and kind.is_one_tensor, f"{has}, which needs examples that are one tensor of floats; {_OWN}")
    images = f"{has}, which needs images (channels, height, width), but the examples have the shape {kind.shape}"
    require(name == "noise" or len(kind.shape) == 3, f"{images}; use noise, or {_OWN}")
    require(name != "grey" or kind.shape[0] == 3, f"{has}, but the images do not have three channels; leave it out")
    moved = f"{has}, which moves the pixels but not their labels; change both in a torch Dataset, with data.live"
    require(name not in MOVING or len(kind.targets) < 2, moved)


def _built_in(name: str, inputs: Any) -> Any:
    step = AUGMENTATIONS[name]
    return step(inputs) if isinstance(inputs, Tensor) else {field: step(each) for field, each in inputs.items()}


def _own(path: str, inputs: Any) -> Any:
    try:
        changed = _step(path)(inputs)
    except Exception as error:  # the user's function may raise anything
        raise ConfigError(f"data.augment {path!r} failed: {failure_of(error)}") from error
    what = f"data.augment {path!r} returns a {type(changed).__name__}"
    require(isinstance(changed, type(inputs)), f"{what}; return the changed inputs, a {type(inputs).__name__}")
    return changed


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
