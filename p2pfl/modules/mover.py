"""Moves tensors between the host and its devices, for scripts and for courses.

A copy from or to ordinary memory makes the host wait, once for each tensor. A copy through pinned memory does not. So
tensors travel through two pinned buckets in turn, and the host waits once for each load of a bucket. It fills or
empties one of them while the device works on the other.

All functions block until their copies are complete. They use the current stream of the calling thread.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import cycle
from typing import Any

import torch
from torch import Tensor

__all__ = ["copy_all", "copy_into", "has_streams", "is_ordinary", "numbers_of", "to_host", "wait_for"]

_BUCKET_BYTES = 1 << 24  # about a millisecond on a bus, beside which a wait costs little; torch pins powers of two
_ALONE_BYTES = 1 << 20  # a single tensor up to this size needs one wait either way, so a bucket would only add work
_ALIGNED = 16  # bytes of the widest entry, since a view of a bucket must begin at a multiple of its entries' size

_Pair = tuple[Tensor, Tensor]  # a target and its source


def copy_all(pairs: Iterable[_Pair]) -> None:
    """Do `target.copy_(source)` for each pair. Both have one shape, and may be on any device."""
    routes: defaultdict[tuple[torch.device, torch.device], list[_Pair]] = defaultdict(list)
    for target, source in pairs:
        if target.is_cpu != source.is_cpu and _fits_buckets(target) and _fits_buckets(source):
            routes[target.device, source.device].append((target.detach(), source.detach()))
        else:
            target.copy_(source)
    for route in routes.values():
        _copy_through_buckets(route)


def copy_into(target: Tensor, source: Tensor) -> Tensor:
    """`copy_all` for one pair. Returns the target."""
    copy_all([(target, source)])
    return target


def to_host(tensors: Iterable[Tensor]) -> list[Tensor]:
    """New contiguous tensors in host memory, with the numbers of these."""
    pairs = [(torch.empty_like(each, device="cpu", memory_format=torch.contiguous_format), each) for each in tensors]
    copy_all(pairs)
    return [target for target, _ in pairs]


def numbers_of(scalars: Sequence[Tensor]) -> list[int]:
    """The values of integer tensors without dimensions, with one wait for each device."""
    places = defaultdict(list)
    for place, scalar in enumerate(scalars):
        places[scalar.device].append(place)
    found: dict[int, int] = {}
    for together in places.values():
        found.update(zip(together, torch.stack([scalars[place] for place in together]).tolist(), strict=True))
    return [found[place] for place in range(len(scalars))]


def wait_for(devices: Iterable[torch.device]) -> None:
    """Wait for the work on all streams of these devices. No thread can know the streams that another one has used."""
    for device in filter(has_streams, devices):
        torch.get_device_module(device).synchronize(device)


def has_streams(device: torch.device) -> bool:
    """False for the CPU, and for mps, which has one queue and shares the host's memory."""
    return device.type != "cpu" and hasattr(getattr(torch, device.type, None), "Stream")


def is_ordinary(tensor: Tensor) -> bool:
    """Whether a detached tensor has the usual class of its device. Others, as of packed weights, have own rules."""
    return type(tensor) is Tensor or type(tensor) is _usual_class(tensor.device)


@cache
def _usual_class(device: torch.device) -> type[Tensor]:
    return type(torch.empty(0, device=device))


def _fits_buckets(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_nested)
    return is_dense and (tensor.is_cpu or has_streams(tensor.device)) and is_ordinary(tensor.detach())


class _Bucket:
    """Pinned memory with the pieces of one load."""

    def __init__(self, there: Tensor, size: int) -> None:
        """`there`: any tensor on the device."""
        # torch keeps pinned memory that is freed, and lends it again only after its copies have ended.
        self._memory = there.new_empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        self._stream = torch.get_device_module(there.device).current_stream(there.device)
        self._copied: Any = None  # the event after the last copy of the load
        self._arriving: list[_Pair] = []  # targets on the host, and their places in the bucket

    def send(self, load: Iterable[tuple[int, Tensor, Tensor]]) -> None:
        """Begin to copy pieces, each with its offset in the bucket."""
        self.finish()  # or the device might still read or write the last load
        for offset, target, source in load:
            there = source if target.is_cpu else target
            place = self._memory[offset : offset + there.nbytes].view(there.dtype).view(there.shape)
            if target.is_cpu:
                place.copy_(source, non_blocking=True)
                self._arriving.append((target, place))
            else:
                place.copy_(source)
                target.copy_(place, non_blocking=True)
        self._copied = self._stream.record_event()

    def finish(self) -> None:
        """Wait for the load, and deliver what it has brought to the host."""
        if self._copied is not None:
            self._copied.synchronize()
            self._copied = None
        for target, place in self._arriving:
            target.copy_(place)
        self._arriving.clear()


def _copy_through_buckets(pairs: Sequence[_Pair]) -> None:
    """All pairs have one device and one direction."""
    target, source = pairs[0]
    there = source if target.is_cpu else target
    if len(pairs) == 1 and there.nbytes <= _ALONE_BYTES:
        target.copy_(source)
        return
    loads: list[list[tuple[int, Tensor, Tensor]]] = [[]]
    filled = 0
    for size, target, source in (piece for pair in pairs for piece in _pieces(*pair)):
        if filled + size > _BUCKET_BYTES:
            loads.append([])
            filled = 0
        loads[-1].append((filled, target, source))
        filled += size + -size % _ALIGNED
    buckets = [_Bucket(there, _BUCKET_BYTES if len(loads) > 1 else filled) for _ in loads[:2]]
    for bucket, load in zip(cycle(buckets), loads):
        bucket.send(load)
    for bucket in buckets:
        bucket.finish()


def _pieces(target: Tensor, source: Tensor) -> Iterator[tuple[int, Tensor, Tensor]]:
    """Views of a pair that each fit into a bucket, with their bytes there. They need not be contiguous."""
    size = (source if target.is_cpu else target).nbytes
    if size > _BUCKET_BYTES:
        axis = next(axis for axis, length in enumerate(target.shape) if length > 1)
        rows = max(1, _BUCKET_BYTES * target.shape[axis] // size)
        for pair in zip(torch.split(target, rows, axis), torch.split(source, rows, axis), strict=True):
            yield from _pieces(*pair)
    elif size:
        yield size, target, source
