"""Poisoned examples for attackers. Each attacker has its part of a poisoned copy of the data set."""

from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from p2pfl.attacks.spec import AttackSpec
from p2pfl.attacks.triggers import stamped
from p2pfl.data.arrays.arrays import is_channels_last
from p2pfl.data.arrays.from_arrays import features_of
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.files import read_npz
from p2pfl.errors import require

__all__ = ["check_poison", "poisoned", "triggered"]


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
    https://arxiv.org/abs/2007.08432, who label one class as another. `backdoor`: see triggers.py. The
    examples with the trigger are drawn by seed.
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
    x = features_of(path, arrays["x"], keeps_axes=is_channels_last(dataset.input_shape))
    shapes = f"attack.examples has the shape {tuple(x.shape)}; give at least 2 inputs of shape {dataset.input_shape}"
    require(len(x) > 1 and x.shape[1:] == dataset.input_shape, shapes)
    for scaling in filter(None, (dataset.scaling, dataset.standardised)):
        x = scaling.apply(x)
    return x.to(dataset.x.dtype)
