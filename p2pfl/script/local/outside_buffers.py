"""Finds the buffers of a module that is trained outside of the model, such as a local discriminator.

Its optimizer knows only its parameters. Without its running statistics, a restart would restore half of it.
"""

import weakref
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from p2pfl.system.collector import instances_of

__all__ = ["OutsideBuffers"]


class OutsideBuffers:
    """Those of the modules that hold some of an optimizer's parameters, and nothing of the model."""

    def __init__(self, trained: Mapping[int, Tensor], name_of: Callable[[Any], str]) -> None:
        """`trained`: the optimizer's tensors outside of the model, by position. `name_of`: see `LoopTensors`."""
        self.positions = set(trained)
        self._places: dict[str, tuple[weakref.ref[nn.Module], str]] = {}
        positions = {id(each): at for at, each in trained.items() if isinstance(each, nn.Parameter)}
        keys: dict[tuple[nn.Module, str], list[tuple[int, str]]] = {}  # with the length of each path
        for module in _modules() if positions else ():
            parameters = list(module.parameters())
            own = [positions[id(each)] for each in parameters if id(each) in positions]
            if not own or any(map(name_of, parameters)):
                continue
            for path, layer in module.named_modules():
                for name, buffer in layer.named_buffers(recurse=False):
                    is_cache = name in layer._non_persistent_buffers_set
                    if not (is_cache or name_of(buffer)):
                        keys.setdefault((layer, name), []).append((len(path), f"{min(own)} {path}.{name}"))
        # The innermost module names a buffer, so that a wrapper which comes and goes changes no key.
        for (layer, name), found in keys.items():
            _, key = min(found)
            self._places[key] = weakref.ref(layer), name

    def tensors(self) -> dict[str, Tensor]:
        """By keys that are the same at each start. A layer may have replaced its buffer since the search."""
        found = {key: getattr(layer(), name, None) for key, (layer, name) in self._places.items()}
        return {key: each.detach() for key, each in found.items() if each is not None and not is_lazy(each)}


def _modules() -> list[nn.Module]:
    """Nothing leads from a parameter to its module. One that another thread is just building has no parts yet."""
    return [each for each in instances_of(nn.Module) if "_modules" in vars(each)]
