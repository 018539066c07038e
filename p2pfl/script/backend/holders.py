"""Makes one module of a list or a dict of modules, as a GAN has."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from p2pfl.errors import InvalidTree
from p2pfl.modules.masters import without_engine

__all__ = ["holder_of"]


def holder_of(parts: Any, path: str = "model") -> nn.Module:
    """A module that holds these parts, and names them as `nn.ModuleList` and `nn.ModuleDict` do. Raises InvalidTree."""
    holder = nn.Module()
    items = sorted(parts.items(), key=lambda item: str(item[0])) if isinstance(parts, Mapping) else enumerate(parts)
    for key, part in items:  # `add_module` would refuse keys such as "train"
        if isinstance(part, nn.Module):
            holder._modules[str(key)] = without_engine(part)
        elif isinstance(part, Mapping | list | tuple):
            holder._modules[str(key)] = holder_of(part, f"{path}[{key!r}]")
        elif isinstance(part, nn.Parameter):
            holder._parameters[str(key)] = part
        elif isinstance(part, Tensor):
            holder._buffers[str(key)] = part
        elif part is not None:
            raise InvalidTree(
                f"{path}[{key!r}] is a {type(part).__name__}; beside modules, a model has only tensors, so pass it in "
                "local= or leave it out"
            )
    return holder
