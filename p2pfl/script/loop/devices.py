"""Keeps a script's work on its devices in order with p2pfl's, and the waits for them off the event loop.

Each thread has its own current stream. The script, the event loop and its workers may be three threads, and nothing
orders their streams. So one waits for the devices whenever the work passes from one of them to another.
"""

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from p2pfl.errors import UserError
from p2pfl.node.waits.outlasting import outlast_cancellations
from p2pfl.sums.trees.torch_metrics import devices_of, is_metric
from p2pfl.wire.arrays import is_torch

__all__ = ["ScriptDevices", "to_its_end"]


class ScriptDevices:
    """The devices that have some tensors of a script. It is false if all are in host memory."""

    def __init__(self, tensors: Callable[[], Iterable[Any]] = tuple) -> None:
        """`tensors`: is called only in a process that uses a device, so that no other pays for the search."""
        self._devices: set[Any] = set()
        if _may_use_device():
            with suppress(UserError):  # the call that reads the tree raises for it, so that the others hear
                leaves = list(tensors())
                devices = {each.device for each in leaves if is_torch(each)}
                devices.update(*(devices_of(each) for each in leaves if is_metric(each)))
                self._devices = {each for each in devices if each.type != "cpu"}

    def __bool__(self) -> bool:
        return bool(self._devices)

    def wait(self) -> None:
        """Block until they have done all their work."""
        if self._devices:
            from p2pfl.modules.mover import wait_for  # noqa: PLC0415 - needs torch

            wait_for(self._devices)

    def between_waits[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        """Do work after all that the devices have got so far, and before all that they get later. It blocks."""
        self.wait()
        try:
            return work()
        finally:
            self.wait()

    async def settle(self) -> None:
        """`wait`, without holding up the event loop."""
        if self._devices:
            await to_its_end(asyncio.create_task(asyncio.to_thread(self.wait)))

    async def run[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        """`between_waits`, without holding up the event loop. Without devices, it only calls `work`."""
        if not self._devices:
            return work()
        return await to_its_end(asyncio.create_task(asyncio.to_thread(self.between_waits, work)))


async def to_its_end[ResultT](task: asyncio.Task[ResultT]) -> ResultT:
    """Await a task as if it blocked: a cancellation takes effect at the caller's next wait.

    So the script never goes on beside a thread that uses its tensors, and is cancelled at the same points as on a CPU.
    """
    try:
        return await outlast_cancellations(task, hurry=lambda: None)
    except asyncio.CancelledError as error:
        caller = asyncio.current_task()
        assert caller is not None, "it has been cancelled"
        caller.uncancel()  # or the one request would count twice, and `asyncio.timeout` would not know it as its own
        caller.cancel(*error.args)
        return task.result()


def _may_use_device() -> bool:
    """It starts no device. mps cannot tell whether it has been started."""
    torch: Any = sys.modules.get("torch")
    kind = torch.accelerator.current_accelerator() if hasattr(torch, "accelerator") else None
    return kind is not None and getattr(torch.get_device_module(kind), "is_initialized", lambda: True)()
