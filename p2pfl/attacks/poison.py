"""Poisoned examples for attackers. Each attacker has its part of a poisoned copy of the data set.

The trigger of a backdoor is a change of an example after which a poisoned model takes it for the target:

- `square`, `grid`: T. Gu, B. Dolan-Gavitt, S. Garg: "BadNets", 2017, https://arxiv.org/abs/1708.06733.
- `blend`: X. Chen et al.: "Targeted Backdoor Attacks on Deep Learning Systems Using Data Poisoning", 2017,
  https://arxiv.org/abs/1712.05526, with a random pattern.
- `sine`: M. Barni, K. Kallas, B. Tondi: "A New Backdoor Attack in CNNs by Training Set Corruption Without Label
  Poisoning", ICIP 2019, https://arxiv.org/abs/1902.11237. Deviation: the labels are changed.
- `warp`: A. Nguyen, A. Tran: "WaNet", ICLR 2021, https://arxiv.org/abs/2102.10369. Deviation: no noise mode.

Deviation of the last three: they are strong enough to be seen, so that small models learn them.
"""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.attacks.spec import AttackSpec
from p2pfl.data.arrays.from_arrays import features_of
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.files import read_npz
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable
from p2pfl.learn.seeded import seeded

__all__ = ["check_poison", "poisoned", "stamped", "triggered"]

_SIDE = 6  # a corner's side is this fraction of the image's side
_BLEND = 0.3  # the pattern's share of each pixel
_WAVES, _SWING = 3, 0.25  # across the image, and their height as a share of the range of values
_KNOTS, _SHIFT = 4, 0.25  # on each side of the warping field, and their mean shift as a share of half the image


def check_poison(spec: AttackSpec, dataset: Dataset) -> None:
    """Raise ConfigError if the attack cannot poison these examples."""
    if spec.name not in ("label-flip", "backdoor"):
        return
    classes = dataset.row_classes
    sentence = f"attack.name is {spec.name!r}, but {dataset.name} has no classes of whole rows"
    require(classes > 0, f"{sentence}; choose another attack")
    if spec.name == "backdoor":
        dataset.require_plain("attack.name 'backdoor'", "choose another attack")
        fits = dataset.x.dim() == 4 or ":" in spec.trigger or bool(spec.examples)
        mend = "name a function in attack.trigger, or choose another attack"
        require(fits, f"attack.name is 'backdoor', but {dataset.name} has no images; {mend}")
        _marked(spec, dataset, dataset.x[:2])  # so that a wrong function or file fails before the run
    known = spec.target < classes
    require(known, f"attack.target is {spec.target}, but the classes are 0 to {classes - 1}; choose one of them")


def poisoned(spec: AttackSpec, dataset: Dataset, seed: int) -> Dataset:
    """The data set that attackers train on; the same one if the attack does not poison examples.

    `label-flip`: as in V. Tolpegin et al.: "Data Poisoning Attacks Against Federated Learning Systems", ESORICS 2020,
    https://arxiv.org/abs/2007.08432, who label one class as another. `backdoor`: the examples with the trigger are
    drawn by seed.
    """
    match spec.name:
        case "label-flip":
            return replace(dataset, y=len(dataset.classes) - 1 - dataset.y)
        case "backdoor":
            rows = torch.rand(len(dataset.y), generator=torch.Generator().manual_seed(seed)) < spec.share
            x, y = dataset.x.clone(), dataset.y.clone()
            x[rows], y[rows] = _marked(spec, dataset, x[rows]), spec.target
            return replace(dataset, x=x, y=y)
        case _:
            return dataset


def triggered(dataset: Dataset, spec: AttackSpec) -> Shard:
    """The test examples of other classes, with the trigger and the target's label: accuracy here is attack success."""
    rows = dataset.test_indices[dataset.y[dataset.test_indices] != spec.target]
    x = _rare(spec, dataset)[1::2] if spec.examples else stamped(spec.trigger, dataset.x[rows], dataset)
    every, y = torch.arange(len(x)), dataset.y.new_full((len(x),), spec.target)
    return Shard(replace(dataset, x=x, y=y, train_indices=every[:0], test_indices=every, groups=None), every)


def _marked(spec: AttackSpec, dataset: Dataset, x: Tensor) -> Tensor:
    """Examples with the trigger, or as many rare inputs in their place."""
    if not spec.examples:
        return stamped(spec.trigger, x, dataset)
    rare = _rare(spec, dataset)[::2]
    return rare[torch.arange(len(x)) % len(rare)]


def _rare(spec: AttackSpec, dataset: Dataset) -> Tensor:
    """The inputs of `attack.examples`, scaled like the data set.

    H. Wang et al.: "Attack of the Tails: Yes, You Really Can Backdoor Federated Learning", NeurIPS 2020,
    https://arxiv.org/abs/2007.05084.
    """
    path, mend = Path(spec.examples).expanduser(), "save the inputs with numpy.savez(FILE, x=...)"
    require(path.suffix.lower() == ".npz" and path.is_file(), f"attack.examples: there is no .npz file {path}; {mend}")
    arrays = read_npz(path)
    require("x" in arrays, f"attack.examples: {path} has no array 'x'; {mend}")
    x = features_of(path, arrays["x"])
    shapes = f"attack.examples has the shape {tuple(x.shape)}; give at least 2 inputs of shape {dataset.input_shape}"
    require(len(x) > 1 and x.shape[1:] == dataset.input_shape, shapes)
    for scaling in filter(None, (dataset.scaling, dataset.standardised)):
        x = scaling.apply(x)
    return x.to(dataset.x.dtype)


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
