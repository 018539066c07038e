"""Suspends the modes that a caller has set for torch on its thread. This file does not load torch."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from p2pfl.modules.internals import call_internal

__all__ = ["ParkedModes", "default_modes"]

_AUTOCAST_DEVICES = ("cpu", "cuda", "mps", "xpu")


@dataclass(frozen=True, slots=True)
class ParkedModes:
    """The modes of a program, while another one has its thread. It needs torch to be loaded."""

    dtype: Any
    has_gradients: bool
    autocast: dict[str, tuple[bool, Any]]  # by the type of device: whether it is on, and its dtype
    left_blocks: ExitStack

    @classmethod
    def park(cls) -> ParkedModes:
        """Note the modes, and leave the blocks of autocast and inference mode."""
        torch = sys.modules["torch"]
        casts = {kind: (torch.is_autocast_enabled(kind), torch.get_autocast_dtype(kind)) for kind in _AUTOCAST_DEVICES}
        modes = cls(torch.get_default_dtype(), torch.is_grad_enabled(), casts, ExitStack())
        modes.left_blocks.enter_context(_without_nesting())
        if torch.is_inference_mode_enabled():
            modes.left_blocks.enter_context(torch.inference_mode(False))
        return modes

    def inherited(self) -> ParkedModes:
        """The modes of a program that this one starts."""
        autocast = {kind: (False, dtype) for kind, (_, dtype) in self.autocast.items()}
        return ParkedModes(self.dtype, True, autocast, ExitStack())

    def resume(self) -> None:
        torch = sys.modules["torch"]
        self.left_blocks.close()
        torch.set_default_dtype(self.dtype)
        torch.set_grad_enabled(self.has_gradients)
        for kind, (is_on, dtype) in self.autocast.items():
            torch.set_autocast_enabled(kind, is_on)
            torch.set_autocast_dtype(kind, dtype)


@contextmanager
def default_modes() -> Iterator[None]:
    """Compute as on a new thread: with gradients, without autocast, and with new tensors in host memory."""
    if sys.modules.get("torch") is None:  # then nobody has set a mode
        yield
        return
    import torch  # noqa: PLC0415 - it is loaded already

    with ExitStack() as modes:
        if torch.is_inference_mode_enabled():
            modes.enter_context(torch.inference_mode(False))
        modes.enter_context(torch.enable_grad())
        if torch.get_default_device().type != "cpu":
            modes.enter_context(torch.device("cpu"))
        modes.enter_context(_without_nesting())
        modes.enter_context(call_internal(torch, "_C._DisableAutocast"))
        yield


@contextmanager
def _without_nesting() -> Iterator[None]:
    """Leave all enclosing blocks of autocast.

    Turning it off is not enough. Torch keeps the weights that it has cast until the outermost block ends, so a training
    with mixed precision of its own would never see the effect of its steps.
    """
    import torch  # noqa: PLC0415 - it is loaded already

    torch.autocast_increment_nesting()  # torch tells the depth only when it changes
    depth = torch.autocast_decrement_nesting()
    for _ in range(depth):
        torch.autocast_decrement_nesting()
    try:
        yield
    finally:
        for _ in range(depth):
            torch.autocast_increment_nesting()
