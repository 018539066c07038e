"""Runs a module under autocast on whichever thread calls it."""

from itertools import chain
from typing import Any

import torch
from torch import nn

__all__ = ["AutocastForward"]


class AutocastForward:
    """The `forward` of a module, under autocast."""

    def __init__(self, module: nn.Module, dtype: torch.dtype) -> None:
        self.__wrapped__ = module.forward  # gives this object its signature
        self._module = module
        self._dtype = dtype

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        device = next(chain(self._module.parameters(), self._module.buffers())).device.type
        with torch.autocast(device, self._dtype, cache_enabled=False):  # a cache would miss the steps of a training
            return self.__wrapped__(*args, **keywords)
