"""Settings that make torch's results reproducible to the bit. They come before anything is computed."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from typing import Any, cast

__all__ = ["make_reproducible"]


def make_reproducible() -> None:
    """Make results independent of the number of cores and of the memory addresses of tensors.

    Sets torch to one thread within an operation. With more threads, sums are split by the number of cores, and
    processes that share cores slow each other down. MKL multiplies matrices. On some processors it picks its method by
    their alignment, unless `MKL_CBWR` is set before its first use in the process; the cost of setting it is too small
    to measure. Programs call this function, not libraries: an application that embeds nodes decides for itself.
    """
    os.environ.setdefault("MKL_CBWR", "AUTO")
    if (torch := sys.modules.get("torch")) is not None:
        torch.set_num_threads(1)
    elif _OneThread not in sys.meta_path:  # a host learns only later whether its course needs torch
        sys.meta_path.insert(0, _OneThread)


class _OneThread:
    """An import hook that sets torch to one thread as soon as it is loaded."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if name != "torch":
            return None
        specs = (finder.find_spec(name, path) for finder in sys.meta_path if finder is not cls)
        spec: Any = next(filter(None, specs), None)
        if spec is None:
            return None
        load = spec.loader.exec_module

        def exec_module(torch: Any) -> None:
            load(torch)
            torch.set_num_threads(1)

        spec.loader.exec_module = exec_module
        return cast("ModuleSpec", spec)
