"""The weights of a torch module that belongs to the user's own program, on any device.

The module keeps its parameters, so the user's optimizer continues to work. The course names the tensors that are
exchanged; p2pfl/learn/tensor_kinds.py decides about all others.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from itertools import takewhile

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import Floats
from p2pfl.learn.own_weights import Shapes, check_shapes
from p2pfl.learn.params import Layout, frozen_hash, typed_as
from p2pfl.learn.tensor_kinds import Constants, ModelTensor, exchanged, tensors_of

__all__ = ["OwnModule"]

log = logging.getLogger("p2pfl.app")

_FREEZE_LATER = "leave it trainable in the course's model and until you have joined, and freeze it within the rounds"


class OwnModule:
    """Weights in a torch module.

    The names may begin differently from those of the course, as with `DistributedDataParallel`, `torch.compile` or a
    model inside of another module.
    """

    def __init__(self, module: nn.Module) -> None:
        """Raises ConfigError for parameters that are not float32, and if none trains."""
        Layout.of(module)
        self._module = module
        self._follow(tensors_of(module))

    def _follow(self, tensors: list[ModelTensor]) -> None:
        self._tensors = {each.name: each for each in exchanged(tensors)}
        self._constants = Constants(tensors, _FREEZE_LATER)

    def check(self, shapes: Shapes, frozen: str | None) -> None:
        module = _aligned(self._module, shapes)
        tensors = tensors_of(module, shapes)
        own = {each.name: tuple(each.tensor.shape) for each in exchanged(tensors)}
        check_shapes(shapes, own)
        if frozen is not None and (digest := frozen_hash(module, shapes)) != frozen:
            usual = (each for each in exchanged(tensors_of(module)) if each.tensor.is_floating_point())
            check_shapes(shapes, own | {each.name: tuple(each.tensor.shape) for each in usual})
            raise ConfigError(
                f"the frozen parameters and constant buffers of your model have the digest {digest[:8] or 'none'}, "
                f"those of the course {frozen[:8] or 'none'}; start from the same pretrained weights, and freeze the "
                "same layers"
            )
        still = [each.name for each in tensors if each.is_parameter and each.kind == "averaged"]
        if still and frozen is not None:
            log.warning(
                "the course averages %s%s, which is frozen in your model; it gets the course's values in each round",
                still[0], f" and {len(still) - 1} more" if len(still) > 1 else "",
            )  # fmt: skip
        self._follow(tensors)

    def load(self, weights: Mapping[str, Floats]) -> None:
        with torch.no_grad():
            for name, array in weights.items():
                tensor = self._present(name, array)
                tensor.copy_(typed_as(tensor, torch.from_numpy(array)))

    def save(self, weights: Mapping[str, Floats]) -> None:
        """Raises ConfigError if a tensor has changed that the course does not send."""
        self._constants.check()
        with torch.no_grad():
            for name, array in weights.items():
                torch.from_numpy(array).copy_(self._present(name, array))

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The tensors that are exchanged, by the course's names."""
        return {name: each.present for name, each in self._tensors.items() if each.present is not None}

    def _present(self, name: str, array: Floats) -> Tensor:
        """The tensor that has this name now. Raises ConfigError if the program has removed or resized it."""
        tensor = self._tensors[name].present
        if tensor is None or (tensor.shape != array.shape and not tensor.numel() == array.size == 1):
            now = "is gone" if tensor is None else f"now has the shape {tuple(tensor.shape)}"
            raise ConfigError(f"model tensor {name!r} {now}, but the course needs {array.shape}; keep it as it was")
        return tensor


def _aligned(module: nn.Module, course: Collection[str]) -> nn.Module:
    """The part of a module, or a module around it, whose tensors have most of the course's names."""
    tensors, theirs = tensors_of(module), _prefix(course)
    floats = [each for each in exchanged(tensors) if each.tensor.is_floating_point()]
    prefixes = (_prefix(each.name for each in some) for some in (floats, exchanged(tensors), tensors) if some)
    candidates = [module, *(_renamed(module, mine, theirs) for mine in prefixes)]
    return max(candidates, key=lambda found: sum(each.name in course for each in tensors_of(found)))


def _renamed(module: nn.Module, mine: list[str], theirs: list[str]) -> nn.Module:
    """A module in which names begin with `theirs` instead of `mine`; the module itself if neither ends in the other."""
    if mine[len(mine) - len(theirs) :] == theirs:
        return module.get_submodule(".".join(mine[: len(mine) - len(theirs)]))
    if theirs[len(theirs) - len(mine) :] == mine:
        for name in reversed(theirs[: len(theirs) - len(mine)]):
            around = nn.Module()
            around.add_module(name, module)
            module = around
    return module


def _prefix(names: Iterable[str]) -> list[str]:
    """The modules that contain all these parameters, from the outside."""
    levels = zip(*(name.split(".")[:-1] for name in names), strict=False)
    return [level[0] for level in takewhile(lambda level: len(set(level)) == 1, levels)]
