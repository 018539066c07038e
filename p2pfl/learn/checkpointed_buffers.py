"""The buffers within activation checkpointing, which earlier releases neither averaged nor saved."""

from __future__ import annotations

import logging
from collections.abc import Collection

from torch import nn

from p2pfl.learn.tensor_kinds import ModelTensor, tensors_of
from p2pfl.modules.paths import CHECKPOINTED, tensor_paths

__all__ = ["checkpointed_buffers", "lost_buffers"]

log = logging.getLogger("p2pfl.learn")


def checkpointed_buffers(module: nn.Module) -> list[ModelTensor]:
    """The averaged and the constant buffers within `checkpoint_wrapper`."""
    paths = tensor_paths(module)
    buffers = (each for each in tensors_of(module) if not each.is_parameter and each.kind != "local")
    return [each for each in buffers if CHECKPOINTED in paths[each.name].split(".")]


def lost_buffers(module: nn.Module, stored: Collection[str]) -> set[str]:
    """The names of the averaged ones, with a warning, if stored weights with these names have none of them."""
    names = {each.name for each in checkpointed_buffers(module) if each.kind == "averaged"}
    if not names or not names.isdisjoint(stored):
        return set()
    log.warning(
        "the stored weights lack the buffers within checkpoint_wrapper, such as %s, which earlier releases did not "
        "average; they have their first values, so begin a new run to train them",
        min(names),
    )
    return names
