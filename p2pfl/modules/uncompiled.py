"""The base of the modes that watch or change torch's operations."""

import sys
from collections.abc import Callable
from types import MethodType
from typing import Any, Self

import torch

from p2pfl.modules.internals import internal

__all__ = ["UncompiledMode"]


class UncompiledMode(internal("torch.utils._python_dispatch", "TorchDispatchMode")):  # type: ignore[misc]  # is Any
    """A mode that sees each operation of torch, without the import of torch's compiler, which takes seconds."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """By default, torch imports its compiler only to make it skip the class."""
        return False

    def __enter__(self) -> Self:
        if "torch._dynamo" in sys.modules:  # Within a compiled module, it would trace this mode's own code, and warn.
            disable: Callable[..., Any] = torch.compiler.disable
            self.__dict__["__torch_dispatch__"] = MethodType(disable(type(self).__torch_dispatch__), self)
        super().__enter__()
        return self

    def __exit__(self, *raised: object) -> None:
        super().__exit__(*raised)
        self.__dict__.pop("__torch_dispatch__", None)  # a cycle, which would keep the mode's tensors alive
