"""Lets the copies of modules/mover.py overlap with an accelerator's computations.

A device works off a stream of operations, and the host runs ahead of it. An ordinary copy makes the host wait until
that stream is empty. These copies have a stream of their own, so the host waits only for the copy itself.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from p2pfl.learn.memory import duplicate
from p2pfl.modules.mover import copy_into, has_streams

__all__ = ["copy_on", "deferred", "upload"]


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """The tensor on a device. The copy is complete when this returns, so the original may be changed."""
    if tensor.device == device or (stream := _copy_stream(device)) is None:
        return tensor.to(device)
    backend = getattr(torch, device.type)
    with backend.stream(stream):
        there = copy_into(torch.empty_like(tensor, device=device), tensor)
    there.record_stream(backend.current_stream(device))  # or the next copy might reuse memory that is yet to be read
    return there


def copy_on(vector: Tensor, device: torch.device) -> Tensor:
    """A copy of a float32 vector on a device, to be written to."""
    return duplicate(vector) if vector.device == device else upload(vector, device)


def deferred[ResultT](fetch: Callable[[], ResultT], device: torch.device) -> Callable[[], ResultT]:
    """Let `fetch`, which copies results to the host, wait for the device's work so far, not for later work."""
    if (stream := _copy_stream(device)) is None:
        return fetch
    backend = getattr(torch, device.type)
    computed = backend.current_stream(device).record_event()

    def fetch_aside() -> ResultT:
        computed.synchronize()
        with backend.stream(stream):
            return fetch()

    return fetch_aside


@cache
def _copy_stream(device: torch.device) -> Any:
    return getattr(torch, device.type).Stream(device) if has_streams(device) else None
