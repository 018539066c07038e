"""Ties the tensors of a state dict to their modules. A tensor does not know its module, so this searches for it."""

import weakref
from collections.abc import Mapping
from itertools import chain

import torch
from torch import Tensor, nn

from p2pfl.modules.internals import call_internal
from p2pfl.system.collector import instances_of

__all__ = ["LooseTensors"]


class LooseTensors:
    """Notices a tensor that its module has replaced, as `p.data = ...` does."""

    def __init__(self, leaves: Mapping[str, object]) -> None:
        plain = {name: leaf for name, leaf in leaves.items() if isinstance(leaf, Tensor) and _is_plain(leaf)}
        # The search reads all objects of the process, so it is made only for memory that another tensor has too.
        alone = _users(torch.empty(1))
        names = {leaf.data_ptr(): name for name, leaf in plain.items() if _users(leaf) > alone}
        self._places: dict[str, tuple[int, weakref.ref[nn.Module], str]] = {}
        for layer in instances_of(nn.Module) if names else ():
            for key, tensor in _tensors(layer).items():
                if tensor.data_ptr() in names:
                    self._places[names[tensor.data_ptr()]] = tensor.data_ptr(), weakref.ref(layer), key

    def among(self, leaves: Mapping[str, object]) -> list[str]:
        """The leaves that still are the first ones, while their modules have gone on to other values."""
        found = []
        for name, (address, owner, key) in self._places.items():
            leaf = leaves.get(name)
            layer = owner()
            if layer is None or not isinstance(leaf, Tensor) or leaf.data_ptr() != address:
                continue
            present = _tensors(layer).get(key, leaf)
            # A script may copy the values back by itself, as after it has moved its module to another device.
            if present.data_ptr() != address and not torch.equal(present.to(leaf), leaf):
                found.append(name)
        return found


def _is_plain(tensor: object) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and isinstance(tensor, Tensor) and tensor.layout == torch.strided


def _users(tensor: Tensor) -> int:
    storage = tensor.untyped_storage()
    return int(call_internal("torch", "_C._storage_Use_Count", storage._cdata))


def _tensors(layer: nn.Module) -> dict[str, Tensor]:
    """Those of one layer. Another thread may still be building it."""
    own = chain.from_iterable(list(vars(layer).get(kind, {}).items()) for kind in ("_parameters", "_buffers"))
    return {key: tensor for key, tensor in own if _is_plain(tensor) and tensor.numel()}
