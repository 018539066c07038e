"""A mode that sees each operation of torch, without the import of torch's compiler, which takes seconds."""

from __future__ import annotations

from torch.utils._python_dispatch import TorchDispatchMode

__all__ = ["UncompiledMode"]


class UncompiledMode(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch has no types here
    """Base class for modes. While one is active, code must not be compiled by torch.compile."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """By default, torch imports its compiler only to make it skip the class."""
        return False
