"""Leads from the plain names of a module's tensors and layers to the paths that torch's own functions take."""

from collections.abc import Collection, Iterable, Iterator
from itertools import chain, combinations

from torch import nn

from p2pfl.modules.names import bare, plain_name

__all__ = [
    "CHECKPOINTED", "layer_named", "normalisation_layers", "plain_keys", "plain_layers", "tensor_paths",
    "without_levels",
]  # fmt: skip

CHECKPOINTED = "_checkpoint_wrapped_module"
"""The level that activation checkpointing puts into a path."""

_LEVELS = ("_orig_mod", CHECKPOINTED, "module", "_module")
_NORMALISATION = (
    nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm, nn.GroupNorm, nn.LayerNorm,
    nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d,
)  # fmt: skip


def tensor_paths(module: nn.Module) -> dict[str, str]:
    """The path of each parameter and buffer by its plain name, as `functional_call` and `get_parameter` need it."""
    # A subclass may list its tensors under names that are no paths, so those of torch itself are looked up.
    paths = chain(nn.Module.named_parameters(module), nn.Module.named_buffers(module))
    by_identity = {id(tensor): path for path, tensor in paths}
    named = chain(module.named_parameters(), module.named_buffers())
    return {plain_name(module, name): by_identity[id(tensor)] for name, tensor in named}


def plain_layers(module: nn.Module) -> dict[str, nn.Module]:
    """The result of `named_modules` for the bare module. No wrapper is in it."""
    layers = ((path, layer) for path, layer in module.named_modules() if bare(layer) is layer)
    return {_layer_name(module, path): layer for path, layer in layers}


def normalisation_layers(module: nn.Module) -> tuple[str, ...]:
    """The plain names of a module's normalisation layers, sorted."""
    return tuple(sorted(name for name, layer in plain_layers(module).items() if isinstance(layer, _NORMALISATION)))


def _layer_name(module: nn.Module, path: str) -> str:
    if not path:
        return ""
    return plain_name(module, f"{path}.").removesuffix(".")


def layer_named(module: nn.Module, name: str) -> nn.Module:
    """The layer with this plain name, without its wrappers. Raises AttributeError if there is none."""
    layer = bare(module)
    for step in filter(None, name.split(".")):
        layer = bare(layer.get_submodule(step))
    return layer


def without_levels(name: str) -> Iterator[str]:
    """A name, and then the plain names that it may stand for. A level `module` may also be a layer of the user.

    >>> [*without_levels("module._orig_mod.bias")]
    ['module._orig_mod.bias', '_orig_mod.bias', 'module.bias', 'bias']
    """
    *path, key = name.split(".")
    levels = [at for at, step in enumerate(path) if step in _LEVELS]
    for count in range(min(len(levels), 8) + 1):  # the limit bounds the work for a name from a file
        for dropped in combinations(levels[:8], count):
            kept = [step for at, step in enumerate(path) if at not in dropped]
            yield ".".join([*kept, key])


def plain_keys(keys: Iterable[str], names: Collection[str]) -> dict[str, str]:
    """The keys of a file by the plain names that they stand for. A key that fits none of `names` keeps its own."""
    found: dict[str, str] = {}
    for key in sorted(keys, key=len, reverse=True):  # `module.module.bias` chooses before `module.bias`
        free = (name for name in without_levels(key) if name in names and name not in found)
        found[next(free, key)] = key
    return found
