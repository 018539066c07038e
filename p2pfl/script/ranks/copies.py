"""Compares the weights of which several ranks have a copy, since the first rank's copy stands for all of them.

Buffers and metrics are left out: they differ between the ranks of a healthy job.
"""

import zlib
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.modules.names import named_tensors
from p2pfl.modules.shards import TensorPart
from p2pfl.script.ranks.job import Ranks
from p2pfl.wire.arrays import bytes_of, is_sharded

__all__ = ["RankCopies"]

Model = nn.Module | Mapping[str, Any]
"""A module, or the leaves of a tree by their names."""
_SAMPLE = 1000  # entries; ranks that train apart differ in nearly all


class RankCopies:
    """All ranks make each check together, and get the same answer."""

    def __init__(self, ranks: Ranks, note: Callable[[str], object], stop: Callable[[str, str], object]) -> None:
        """`stop`: gets a cause and its cure."""
        self._ranks = ranks
        self._note = note
        self._stop = stop
        self._has_told_of_start = False

    def refuse_plain_shards(self, call: str, model: Model) -> None:
        """Raise ConfigError if a model says that it is tensor-parallel, but not where its shards belong."""
        layers = model.modules() if isinstance(model, nn.Module) else ()
        sizes = (getattr(layer, "tp_size", None) for layer in layers)
        weights = _weights_of(model) if any(isinstance(size, int) and size > 1 for size in sizes) else {}
        if any(map(is_sharded, weights.values())):
            weights = {}
        if (name := self._unequal(call, weights, is_sampled=True)) is not None:
            raise ConfigError(
                f"the model has a tp_size, but the ranks' shards of {name} are plain parameters, which would overwrite "
                "each other; shard it into DTensors, as parallelize_module and transformers 5.27 do"
            )

    def check_start(self, call: str, model: Model) -> None:
        """Call it before the first load. It stops nothing, since unseeded ranks rely on that load to become equal."""
        if self._has_told_of_start:
            return
        weights = {name: each for name, each in _weights_of(model).items() if not self._is_made_equal(each)}
        if (name := self._unequal(call, weights, is_sampled=False)) is not None:
            self._has_told_of_start = True
            self._note(
                f"the ranks of this site begin with different values of {name}, and only the first one's count; if "
                "they are shards, the others are lost, so make them DTensors, as parallelize_module does; if they are "
                "copies, seed all ranks alike, or wrap the model in DistributedDataParallel first"
            )

    def check_training(self, call: str, model: Model) -> None:
        """Call it before each mean. It compares a sample of each trained tensor."""
        weights = {name: each for name, each in _weights_of(model).items() if not _is_frozen(each)}
        if (name := self._unequal(call, weights, is_sampled=True)) is not None:
            self._stop(
                f"the ranks of this site have trained {name} apart, and only the first one's training would count",
                "add all trainable layers, then wrap the model in DistributedDataParallel or shard it into DTensors",
            )

    def _is_made_equal(self, weight: Any) -> bool:
        """Whether the first load is sure to be right for it: a mesh of all ranks says which of them have copies."""
        return is_sharded(weight) and not _is_frozen(weight) and weight.device_mesh.size() == len(self._ranks)

    def _unequal(self, call: str, weights: Mapping[str, Any], *, is_sampled: bool) -> str | None:
        """The first weight of which two ranks have the same region with different values."""
        own = {name: mark for name, each in weights.items() if (mark := _mark(name, each, is_sampled))}
        seen: dict[tuple[str, str], int] = {}
        for marks in self._ranks.exchange(call, own):
            for name, (region, checksum) in marks.items():
                if seen.setdefault((name, region), checksum) != checksum:
                    return str(name)
        return None


def _weights_of(model: Model) -> dict[str, Any]:
    if isinstance(model, nn.Module):
        return dict(sorted((each.name, each.tensor) for each in named_tensors(model) if each.is_parameter))
    return {name: leaf for name, leaf in model.items() if _is_weight(leaf)}


def _is_weight(leaf: Any) -> bool:
    """A state dict does not mark its parameters. But metrics and running statistics are seldom matrices of floats."""
    if isinstance(leaf, Tensor):
        is_parameter = isinstance(leaf, nn.Parameter) or (leaf.requires_grad and leaf.is_leaf)
        return is_parameter or (leaf.ndim > 1 and leaf.is_floating_point())
    return isinstance(leaf, np.ndarray) and leaf.ndim > 1 and leaf.dtype.kind == "f"


def _is_frozen(weight: Any) -> bool:
    return isinstance(weight, nn.Parameter) and not weight.requires_grad


def _mark(name: str, weight: Any, is_sampled: bool) -> tuple[str, int] | None:
    """This rank's region of a weight, and a checksum of its entries; None if it cannot be read."""
    region = None
    if isinstance(weight, Tensor):
        if weight.is_meta:
            return None
        try:
            weight, region, *_ = TensorPart.of(name, weight)
        except ConfigError:  # all ranks raise it together when the tensor is gathered
            return None
    if is_sampled:
        entries = weight.reshape(-1)
        weight = entries[:: 1 + len(entries) // _SAMPLE]
    return str(region), zlib.crc32(bytes_of(weight).data)
