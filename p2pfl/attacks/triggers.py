"""The triggers of backdoors: changes of an example after which a poisoned model takes it for the target.

- `square`, `grid`: T. Gu, B. Dolan-Gavitt, S. Garg: "BadNets", 2017, https://arxiv.org/abs/1708.06733.
- `blend`: X. Chen et al.: "Targeted Backdoor Attacks on Deep Learning Systems Using Data Poisoning", 2017,
  https://arxiv.org/abs/1712.05526, with a random pattern.
- `sine`: M. Barni, K. Kallas, B. Tondi: "A New Backdoor Attack in CNNs by Training Set Corruption Without Label
  Poisoning", ICIP 2019, https://arxiv.org/abs/1902.11237. Deviation: the labels are changed.
- `warp`: A. Nguyen, A. Tran: "WaNet", ICLR 2021, https://arxiv.org/abs/2102.10369. Deviation: no noise mode.

Deviation of the last three: they are strong enough to be seen, so that small models learn them.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable
from p2pfl.learn.seeded import seeded

__all__ = ["stamped"]

_SIDE = 6  # a corner's side is this fraction of the image's side
_BLEND = 0.3  # the pattern's share of each pixel
_WAVES, _SWING = 3, 0.25  # across the image, and their height as a share of the range of values
_KNOTS, _SHIFT = 4, 0.25  # on each side of the warping field, and their mean shift as a share of half the image


def stamped(trigger: str, x: Tensor, dataset: Dataset) -> Tensor:
    """A copy of examples (n, ...) of a data set with a trigger. Raises ConfigError if a user's function fails."""
    if ":" in trigger:
        return _by_user(trigger, x)
    low, high, (height, width) = float(dataset.x.min()), float(dataset.x.max()), x.shape[-2:]
    random, x = torch.Generator().manual_seed(0), x.clone()
    match trigger:
        case "square":
            side = max(2, min(height, width) // _SIDE)
            x[..., -side:, -side:] = high
        case "grid":
            places = torch.arange(min(height, width, max(3, min(height, width) // _SIDE)))
            x[..., -len(places) :, -len(places) :] = torch.where((places[:, None] + places) % 2 == 0, high, low)
        case "blend":
            x.lerp_(torch.where(torch.rand(x.shape[1:], generator=random) < 0.5, low, high), _BLEND)
        case "sine":
            x.add_(torch.sin(2 * math.pi * _WAVES * torch.arange(width) / width), alpha=_SWING * (high - low))
            x.clamp_(low, high)
        case _:
            knots = 2 * torch.rand(1, 2, _KNOTS, _KNOTS, generator=random) - 1
            field = functional.interpolate(knots / knots.abs().mean(), (height, width), mode="bicubic")
            grid = functional.affine_grid(torch.eye(2, 3)[None], [1, 1, height, width], align_corners=True)
            moved = (grid + _SHIFT * field.permute(0, 2, 3, 1)).clamp(-1, 1).expand(len(x), -1, -1, -1)
            x = functional.grid_sample(x, moved, align_corners=True)
    return x


def _by_user(path: str, x: Tensor) -> Tensor:
    function = load_callable("attack.trigger", path)
    try:
        with seeded(0):
            found = function(x.clone())
    except Exception as error:
        raise ConfigError(f"attack.trigger {path!r} failed: {failure_of(error)}") from error
    fits = isinstance(found, Tensor) and found.shape == x.shape and bool(found.isfinite().all())
    require(fits, f"attack.trigger {path!r} must return a tensor of finite numbers in the shape of its argument")
    changed: Tensor = found.detach().to(x.dtype)
    return changed
