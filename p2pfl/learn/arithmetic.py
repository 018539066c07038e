"""Settings that make torch's results reproducible to the bit. They come before anything is computed."""

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from typing import Any, cast

__all__ = ["make_reproducible", "when_torch_loads"]


def make_reproducible() -> None:
    """Make results independent of the number of cores and of the memory addresses of tensors.

    Sets torch to one thread within an operation. With more threads, sums are split by the number of cores, and
    processes that share cores slow each other down. MKL multiplies matrices. On some processors it picks its method by
    their alignment, unless `MKL_CBWR` is set before its first use in the process; the cost of setting it is too small
    to measure. Programs call this function, not libraries: an application that embeds nodes decides for itself.
    """
    os.environ.setdefault("MKL_CBWR", "AUTO")
    when_torch_loads(_use_one_thread)  # a host learns only later whether its course needs torch


def _use_one_thread(torch: Any) -> None:
    torch.set_num_threads(1)


def when_torch_loads(prepare: Callable[[Any], None]) -> None:
    """Call a function with torch as soon as that is loaded, which may be now."""
    if (torch := sys.modules.get("torch")) is not None:
        prepare(torch)
    elif (hook := _TorchHook(prepare)) not in sys.meta_path:
        sys.meta_path.insert(0, hook)


@dataclass(frozen=True, slots=True)
class _TorchHook:
    """The import hook of `when_torch_loads`."""

    prepare: Callable[[Any], None]

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if name != "torch":
            return None
        specs = (finder.find_spec(name, path) for finder in sys.meta_path[sys.meta_path.index(self) + 1 :])
        spec: Any = next(filter(None, specs), None)
        if spec is None:
            return None
        load = spec.loader.exec_module

        def exec_module(torch: Any) -> None:
            load(torch)
            self.prepare(torch)

        spec.loader.exec_module = exec_module
        return cast("ModuleSpec", spec)
