"""The tensors that the model files of earlier releases lack."""

import logging
from collections.abc import Collection

from torch import nn

from p2pfl.learn.tensor_kinds import ModelTensor, tensors_of
from p2pfl.modules.paths import CHECKPOINTED, tensor_paths

__all__ = ["checkpointed_buffers", "lost_buffers", "optional_tensors"]

log = logging.getLogger("p2pfl.learn")


def optional_tensors(module: nn.Module, stored: Collection[str]) -> set[str]:
    """The tensors in which a file with these names may differ from the model's vector.

    Older files lack flags, counters and frozen parameters that are averaged, and may have buffers that are constant.
    """
    unsettled = {
        each.name
        for each in tensors_of(module)
        if each.kind == ("averaged" if each.is_parameter or not each.tensor.is_floating_point() else "constant")
    }
    return unsettled | lost_buffers(module, stored)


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
