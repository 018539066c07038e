"""Finds the tensors of a model that a script keeps at its site."""

from collections.abc import Sequence
from itertools import chain
from typing import Any

from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.modules.names import plain_name

__all__ = ["personal_tensors", "refuse_ties"]


def personal_tensors(personal: Sequence[Any]) -> list[Tensor]:
    """The tensors of these modules, and those that are listed themselves."""
    layers = [each for each in personal if isinstance(each, nn.Module)]
    of_layers = chain.from_iterable(chain(layer.parameters(), layer.buffers()) for layer in layers)
    return [*of_layers, *(each for each in personal if isinstance(each, Tensor))]


def refuse_ties(module: nn.Module, personal: Sequence[Any]) -> None:
    """Raise ConfigError if a personal layer has a trainable parameter of a shared one, which would stay local too."""
    layers = {layer for each in personal if isinstance(each, nn.Module) for layer in each.modules()}
    own = {id(tensor) for layer in layers for tensor in layer.parameters(recurse=False)}
    own.difference_update(map(id, personal))
    for path, layer in module.named_modules():
        for key, tensor in layer.named_parameters(path, recurse=False):
            if layer not in layers and id(tensor) in own and tensor.requires_grad:
                raise ConfigError(
                    f"local has a layer that is tied to {plain_name(module, key)}, which is shared; untie the two, or "
                    "put both layers into local"
                )
