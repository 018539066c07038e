"""The weights of a torch module that belongs to the user's own program, on any device, whole or sharded.

The module keeps its parameters, so the user's optimizer continues to work. The course names the tensors that are
exchanged; p2pfl/learn/tensor_kinds.py decides about all others.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import Floats
from p2pfl.learn.bare_model import first_of, frozen_digest
from p2pfl.learn.course_names import Naming, best_namings
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.own_weights import Shapes, add_change, check_shapes
from p2pfl.learn.params import Layout, typed_as
from p2pfl.learn.tensor_kinds import HALF_TYPES, Constants, ModelTensor, exchanged, freeze_quantized, tensors_of
from p2pfl.modules.buffers import is_replaced
from p2pfl.modules.load_watch import LoadWatch
from p2pfl.modules.names import named_tensors
from p2pfl.modules.shards import is_sharded, local_part, region_of, slices_of, whole_of, write_part

__all__ = ["OwnModule", "part_for"]

log = logging.getLogger("p2pfl.app")

_SIGNIFICANT_BITS = {torch.bfloat16: 8, torch.float16: 11}
_FREEZE_LATER = "leave it trainable in the course's model and until you have joined, and freeze it within the rounds"


class _Slot(NamedTuple):
    """The place of an exchanged tensor. The tensor itself is not kept, since the program may replace it."""

    name: str  # in the user's module
    shape: tuple[int, ...]
    layer: nn.Module
    key: str
    is_parameter: bool


class OwnModule:
    """Weights in a torch module, which is read anew at each call. It may be moved, cast, wrapped or sharded."""

    def __init__(self, module: nn.Module) -> None:
        """Raises ConfigError for parameters that float32 cannot hold, and if none trains."""
        freeze_quantized(module)
        Layout.of(module)
        self.module = module
        self.watch = LoadWatch()
        self._whole: Callable[[str, Tensor], Tensor] = whole_of
        self._loaded_as: dict[str, torch.dtype] = {}
        self._sharded: set[str] = set()
        self._follow(tensors_of(module))

    def _follow(self, tensors: list[ModelTensor]) -> None:
        own_names = {id(each.tensor): each.name for each in named_tensors(self.module)}
        self._slots = {
            each.name: _Slot(
                own_names[id(each.tensor)], tuple(each.tensor.shape), each.layer, each.key, each.is_parameter
            )
            for each in exchanged(tensors)
        }
        self._constants = Constants(tensors, _FREEZE_LATER)

    @contextmanager
    def gathering(self, whole: Callable[[str, Tensor], Tensor]) -> Iterator[None]:
        """Within the block, get whole tensors from this function of a name and a tensor, which may ask other ranks."""
        self._whole = whole
        try:
            yield
        finally:
            self._whole = whole_of

    @property
    def is_sharded(self) -> bool:
        """Whether torch has sharded a parameter, if only over one rank."""
        return any(is_sharded(each.tensor) for each in named_tensors(self.module))

    def first(self) -> FirstModel:
        """The present weights, as the first ones of a course."""
        return first_of(self.module, self._whole)

    def check(self, shapes: Shapes, frozen: str | None) -> None:
        namings = best_namings(self.module, shapes)
        tensors = namings[0].tensors(self.module, shapes)
        check_shapes(shapes, _shapes_of(exchanged(tensors)))
        if frozen is not None:
            tensors = self._with_digest(namings, shapes, frozen)
        still = [each.name for each in tensors if each.is_parameter and each.kind == "averaged"]
        if still and frozen is not None:
            log.warning(
                "the course averages %s%s, which is frozen in your model; it gets the course's values in each round",
                still[0], f" and {len(still) - 1} more" if len(still) > 1 else "",
            )  # fmt: skip
        self._follow(tensors)

    def _with_digest(self, namings: list[Naming], shapes: Shapes, frozen: str) -> list[ModelTensor]:
        """The tensors, under the names with which the constant ones have this digest. Raises ConfigError."""
        digests = []
        for naming in namings:
            tensors = naming.tensors(self.module, shapes)
            digests.append(frozen_digest(tensors, self._whole))
            if digests[-1] == frozen:
                return tensors
        usual = [each for each in exchanged(namings[0].tensors(self.module)) if each.tensor.is_floating_point()]
        check_shapes(shapes, {**shapes, **_shapes_of(usual)})
        raise ConfigError(
            f"the frozen parameters and constant buffers of your model have the digest {digests[0][:8] or 'none'}, "
            f"those of the course {frozen[:8] or 'none'}; start from the same pretrained weights, and freeze the "
            "same layers"
        )

    def load(self, weights: Mapping[str, Floats]) -> None:
        """For a sharded tensor, the array may be the whole or this rank's part."""
        tensors = self.tensors()
        sharded = {name for name, tensor in tensors.items() if is_sharded(tensor)}
        if copies := (self._sharded & tensors.keys()) - sharded:  # torch would drop what is written to them
            raise ConfigError(
                f"model tensor {min(copies)!r} is in an unfinished forward; call reset_iter_state() on the model"
            )
        self._sharded = sharded
        with self.watch.loading(tensors):
            for name, array in weights.items():
                tensor = tensors[name]
                write_part(tensor, typed_as(tensor, part_for(name, tensor, torch.from_numpy(array))))
                self._loaded_as[name] = tensor.dtype

    def other_buffers(self, weights: Mapping[str, Floats]) -> list[str]:
        """See `OwnModel.other_buffers`. It asks no other rank."""
        found = []
        for name, tensor in self.tensors().items():
            if name in weights and not self._slots[name].is_parameter and not is_sharded(tensor):
                own = tensor.detach().cpu().float().numpy()
                if is_replaced(own, weights[name]):
                    found.append(name)
        return found

    def check_unsent(self) -> None:
        """Raise ConfigError if a tensor is gone or resized, or if one has changed that the course does not send."""
        self.tensors()  # also makes a sharded module show its shards
        self._constants.check()

    def save(self, weights: Mapping[str, Floats], *, is_masked: bool = False) -> bool:
        """Raises ConfigError if a tensor has changed that the course does not send."""
        tensors = self.tensors()
        self._constants.check()
        has_trained = False
        for name, array in weights.items():
            is_parameter = self._slots[name].is_parameter
            now = self._whole(name, tensors[name])
            common = torch.from_numpy(array).reshape(now.shape)
            types = self._loaded_as.get(name, now.dtype), now.dtype  # the program may have cast it since
            halves = [dtype for dtype in types if dtype in HALF_TYPES]
            loaded = common
            for dtype in halves:
                loaded = loaded.to(dtype).float()
            if is_parameter and not has_trained:
                has_trained = not torch.equal(now.cpu().float(), loaded)
            if halves:
                bits = _SIGNIFICANT_BITS[halves[-1]] if is_masked else None
                arrays = common.numpy(), loaded.numpy(), now.cpu().float().numpy()
                now = torch.from_numpy(add_change(*arrays, bits, is_trained=is_parameter))
            common.copy_(now)
        return has_trained

    def tensors(self) -> dict[str, Tensor]:
        """The exchanged tensors, by the course's names. Raises ConfigError if one is gone or has been resized."""
        present = {each.name: each.tensor for each in named_tensors(self.module)}
        found = {}
        for name, slot in self._slots.items():
            tensor = present.get(slot.name)
            if tensor is None:  # it may have been tied to another one, whose name comes first
                tensor = getattr(slot.layer, slot.key, None)
            if tensor is None:
                raise _changed(name, "is gone", slot.shape)
            is_one_number = tensor.numel() == torch.Size(slot.shape).numel() == 1
            if tensor.shape != slot.shape and not is_one_number:
                raise _changed(name, f"now has the shape {tuple(tensor.shape)}", slot.shape)
            found[name] = tensor
        return found


def part_for(name: str, tensor: Tensor, values: Tensor) -> Tensor:
    """The values for this rank's part of a tensor, out of the whole or that part. Raises ConfigError."""
    shape = local_part(tensor).shape
    if values.shape == shape or values.numel() == shape.numel() == 1:
        return values.reshape(shape)
    if values.shape != tensor.shape:
        raise ConfigError(f"model tensor {name!r} has been sharded anew within a round; do that between two rounds")
    return values[slices_of(region_of(name, tensor))]


def _shapes_of(tensors: list[ModelTensor]) -> dict[str, tuple[int, ...]]:
    return {each.name: tuple(each.tensor.shape) for each in tensors}


def _changed(name: str, how: str, shape: tuple[int, ...]) -> ConfigError:
    return ConfigError(f"model tensor {name!r} {how}, but the course needs {shape}; keep it as it was")
