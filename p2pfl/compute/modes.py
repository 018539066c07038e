"""Suspends the modes that a caller has set for torch on its thread. This file does not load torch."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from p2pfl.modules.internals import call_internal

__all__ = ["default_modes"]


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
        modes.enter_context(_outside_autocast())
        yield


@contextmanager
def _outside_autocast() -> Iterator[None]:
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
        with call_internal(torch, "_C._DisableAutocast"):
            yield
    finally:
        for _ in range(depth):
            torch.autocast_increment_nesting()
